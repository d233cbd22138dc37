// Prints the hits of the site's search for each query.
//
//   node site/search/command.js [--site DIRECTORY] [--limit 5] [--json] QUERY...
//
// With --site, it reads the index of a built site. Otherwise it indexes the current pages, which needs no build.

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { parseArgs } from "node:util";
import MarkdownIt from "markdown-it";
import MiniSearch from "minisearch";
import { addressOf, DOCS, pagesIn, readContents } from "../build/pages.js";
import ManualSearch, { INDEX_OPTIONS } from "./ranking.js";
import { sectionsOf } from "./sections.js";

const { unescapeAll } = new MarkdownIt().utils;

async function loadBuiltIndex(site) {
  const chunks = join(site, "assets/chunks");
  const name = readdirSync(chunks).find((file) => file.startsWith("@localSearchIndex"));

  // Outside of a package, Node.js would not load the file as an ES module.
  const source = readFileSync(join(chunks, name), "base64");
  const module = await import(`data:text/javascript;base64,${source}`);
  return ManualSearch.loadJSON(module.default);
}

function indexPages() {
  const index = new MiniSearch(INDEX_OPTIONS);
  const pages = new Set(readContents().flatMap((part) => pagesIn(part).map((entry) => entry.page)));
  for (const page of [...pages].filter((path) => existsSync(join(DOCS, path)))) {
    for (const { anchor, titles, text } of sectionsOf(page)) {
      index.add({ id: `/${addressOf(page)}#${anchor}`, title: titles.at(-1), titles: titles.slice(0, -1), text });
    }
  }
  return new ManualSearch(index);
}

const { values: options, positionals: queries } = parseArgs({
  allowPositionals: true,
  options: { site: { type: "string" }, limit: { type: "string", default: "5" }, json: { type: "boolean" } },
});
if (queries.length === 0) {
  console.error("usage: node site/search/command.js [--site DIRECTORY] [--limit 5] [--json] QUERY...");
  process.exit(2);
}

const search = options.site ? await loadBuiltIndex(options.site) : indexPages();
for (const query of queries) {
  const hits = search.search(query).slice(0, Number(options.limit));
  if (options.json) {
    console.log(JSON.stringify(hits.map((hit) => hit.id)));
    continue;
  }

  console.log(query);
  for (const { score, id, titles, title } of hits) {
    console.log(`${score.toFixed(0).padStart(6)}  ${id}  ${unescapeAll([...titles, title].join(" > "))}`);
  }
}
