import { readdirSync, readFileSync } from "node:fs";
import type { Plugin } from "vite";

const ALLOWED_LICENSES = ["Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT", "OFL-1.1"];

interface LockedPackage {
  version: string;
  license: string;
  dev?: boolean;
  devOptional?: boolean;
}

function notice([directory, { version, license }]: [string, LockedPackage]): string {
  const name = directory.replace(/.*node_modules\//, "");
  const file = readdirSync(directory).find((entry) => /^licen[cs]e/i.test(entry));
  if (!ALLOWED_LICENSES.includes(license) || !file) {
    throw new Error(`cannot bundle ${name} (${license}): it needs a license file and one of ${ALLOWED_LICENSES}`);
  }
  return `${name} ${version} (${license})\n\n${readFileSync(`${directory}/${file}`, "utf8").trim()}\n`;
}

/** Writes the licenses of the bundled packages to `third-party-notices.txt`, and rejects other licenses. */
export function notices(): Plugin {
  return {
    name: "notices",
    generateBundle() {
      const locked: Record<string, LockedPackage> = JSON.parse(readFileSync("package-lock.json", "utf8")).packages;
      const bundled = Object.entries(locked).filter(([path, entry]) => path && !entry.dev && !entry.devOptional);
      const sections = ["The RobustMQ console contains the following software.\n", ...bundled.map(notice)];
      const source = sections.join(`\n${"-".repeat(80)}\n\n`);
      this.emitFile({ type: "asset", fileName: "third-party-notices.txt", source });
    },
  };
}
