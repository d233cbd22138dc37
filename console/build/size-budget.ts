import { gzipSync } from "node:zlib";
import type { Plugin, Rolldown } from "vite";

/** The limits in bytes after gzip. */
interface Budget {
  /** For the files that every visit loads. */
  firstLoad: number;
  /** For all files that are loaded when they are needed, such as the editor for rules. */
  onDemand: number;
}

/** Returns the names of the scripts and styles that only a dynamic import loads. */
function onDemandFiles(bundle: Rolldown.OutputBundle): Set<string> {
  const chunks = Object.values(bundle).filter((file) => file.type === "chunk");
  const first = new Set(chunks.filter(({ isEntry }) => isEntry));
  // The loop also visits the chunks that it adds.
  for (const { imports } of first) {
    for (const chunk of chunks.filter(({ fileName }) => imports.includes(fileName))) first.add(chunk);
  }
  const later = chunks.filter((chunk) => !first.has(chunk));
  return new Set(later.flatMap(({ fileName, viteMetadata }) => [fileName, ...(viteMetadata?.importedCss ?? [])]));
}

/** Fails the build if the files that a browser loads exceed their budget. */
export function sizeBudget(budget: Budget): Plugin {
  return {
    name: "size-budget",
    writeBundle(_options, bundle) {
      const onDemand = onDemandFiles(bundle);
      const sizes: Budget = { firstLoad: 0, onDemand: 0 };
      for (const file of Object.values(bundle).filter(({ fileName }) => !fileName.endsWith(".txt"))) {
        const part = onDemand.has(file.fileName) ? "onDemand" : "firstLoad";
        sizes[part] += gzipSync(file.type === "chunk" ? file.code : file.source).length;
      }

      for (const part of ["firstLoad", "onDemand"] as const) {
        const usage = `${part} has ${sizes[part]} of ${budget[part]} bytes after gzip`;
        if (sizes[part] > budget[part]) this.error(`${usage}; remove a dependency, or load a page on demand`);
        this.info(usage);
      }
    },
  };
}
