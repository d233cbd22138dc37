// Runs the MCP conformance suite, also on Node.js before version 22.
//
// The suite imports `globSync` from "fs" for a command that the tests do not use.

import fs from "node:fs";
import { register } from "node:module";
import { join } from "node:path";
import { pathToFileURL } from "node:url";

const names = Object.keys(fs).join(",");
const shim = `export {${names}} from "node:fs"; export const globSync = undefined;`;
const hook = `export const resolve = (name, context, next) =>
  name === "fs" && context.parentURL.includes("/conformance/")
    ? { url: ${JSON.stringify(`data:text/javascript,${encodeURIComponent(shim)}`)}, shortCircuit: true }
    : next(name, context);`;
if (!fs.globSync) register(`data:text/javascript,${encodeURIComponent(hook)}`);
await import(pathToFileURL(join(process.env.NODE_PATH, "@modelcontextprotocol/conformance/dist/index.js")));
