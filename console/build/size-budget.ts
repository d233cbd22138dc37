import { gzipSync } from "node:zlib";
import type { Plugin } from "vite";

/** Fails the build if the files that a browser loads exceed `limit` bytes after gzip. */
export function sizeBudget(limit: number): Plugin {
  return {
    name: "size-budget",
    writeBundle(_options, bundle) {
      const size = Object.values(bundle)
        .filter((file) => !file.fileName.endsWith(".txt"))
        .reduce((sum, file) => sum + gzipSync(file.type === "chunk" ? file.code : file.source).length, 0);
      if (size > limit) {
        this.error(`the console has ${size} bytes after gzip, and the budget is ${limit}; remove a dependency`);
      }
      this.info(`${size} of ${limit} bytes after gzip`);
    },
  };
}
