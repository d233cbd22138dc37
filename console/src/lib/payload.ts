// Decoding of payloads. A payload is hostile input, so every function here bounds its work or its output.

import type { Schema } from "@/api/client";

type Content = Schema<"Content"> | null | undefined;

export function toBytes(content: Content): Uint8Array {
  if (!content) return new Uint8Array();
  if ("text" in content) return new TextEncoder().encode(content.text);
  return Uint8Array.from(atob(content.base64), (character) => character.charCodeAt(0));
}

/** Decodes a payload as UTF-8. Invalid bytes become replacement characters. */
export const toText = (content: Content) =>
  content && "text" in content ? content.text : new TextDecoder().decode(toBytes(content));

const toHex = (bytes: Uint8Array) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** Returns the start of a payload on one line: as text if it is text, and in hexadecimal otherwise. */
export function preview(content: Content): string {
  if (!content) return "";
  if ("text" in content) return content.text.slice(0, 200);
  // The server also sends truncated text as base64. The length is a multiple of 4, which keeps the base64 valid.
  const bytes = toBytes({ base64: content.base64.slice(0, 200) });
  const text = new TextDecoder().decode(bytes, { stream: true });
  return /[\uFFFD\p{Cc}]/u.test(text.replace(/\s/g, "")) ? toHex(bytes.subarray(0, 32)) : text;
}

export function hexDump(bytes: Uint8Array): string {
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    const row = bytes.subarray(offset, offset + 16);
    const ascii = Array.from(row, (byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${offset.toString(16).padStart(8, "0")}  ${toHex(row).padEnd(47)}  ${ascii}`);
  }
  return lines.join("\n");
}

/** Returns the parsed value, or `undefined` if the text is not JSON. */
export function parseJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

export interface JsonToken {
  /** The position in the source text. */
  position: number;
  kind: "key" | "string" | "literal" | "punctuation";
  text: string;
}

const JSON_TOKEN = /("(?:[^"\\]|\\.)*")(\s*:)?|(\{\s*\}|\[\s*\]|[{}[\],])|[^\s{}[\],]+/g;
const MAX_INDENT = 20;

/** Splits valid JSON into indented tokens. Unlike a round trip through `JSON.parse`, this keeps 64-bit integers. */
export function jsonTokens(json: string): JsonToken[] {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  const layout = (mark: string) => {
    if (mark === "{" || mark === "[") depth += 1;
    if (mark === "}" || mark === "]") depth -= 1;
    if (mark.length > 1) return mark;
    return "}]".includes(mark) ? newline() + mark : mark + newline();
  };
  return Array.from(json.matchAll(JSON_TOKEN), (match): JsonToken => {
    const [text, string, colon, mark] = match;
    const position = match.index;
    if (colon) return { position, kind: "key", text: `${string}: ` };
    if (mark) return { position, kind: "punctuation", text: layout(mark) };
    return { position, kind: string ? "string" : "literal", text };
  });
}

const MAX_FIELDS = 32;
const MAX_FIELD_DEPTH = 4;
/** Larger numbers, such as the maximum that a broken sensor reports, would overflow the axis of a plot. */
const MAX_MAGNITUDE = 1e21;

/** Returns the numbers in a JSON payload by their path, such as `$.motor.rpm`. A bare number has the path `$`. */
export function numericFields(content: Content): Map<string, number> {
  const fields = new Map<string, number>();
  const visit = (value: unknown, path: string, depth: number) => {
    if (fields.size >= MAX_FIELDS) return;
    if (typeof value === "number" && Math.abs(value) < MAX_MAGNITUDE) fields.set(path, value);
    if (typeof value !== "object" || value === null || depth === MAX_FIELD_DEPTH) return;
    for (const [name, child] of Object.entries(value)) visit(child, `${path}.${name}`, depth + 1);
  };
  if (content && "text" in content) visit(parseJson(content.text), "$", 0);
  return fields;
}
