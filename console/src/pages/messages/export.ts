// Saves the matches of a search as a file.

import type { Schema } from "@/api/client";
import { csvLines, saveFile } from "@/lib/download";

type Match = Schema<"SearchMatch">;

const cellOf = (content?: Schema<"Content"> | null) =>
  !content ? "" : "text" in content ? content.text : `base64:${content.base64}`;

function toCsv(matches: Match[]): string[] {
  const row = ({ partition, offset, time_ms, subject, key, value, decoded, headers }: Match) => [
    partition,
    offset,
    time_ms,
    subject,
    cellOf(key),
    decoded ?? cellOf(value),
    headers.map(({ name, value }) => `${name}: ${cellOf(value)}`).join("\n"),
  ];
  const rows = [["partition", "offset", "time_ms", "subject", "key", "value", "headers"], ...matches.map(row)];
  return csvLines(rows);
}

export function exportMatches(stream: string, matches: Match[], extension: "jsonl" | "csv") {
  const lines = extension === "csv" ? toCsv(matches) : matches.map((match) => `${JSON.stringify(match)}\n`);
  saveFile(`${stream}.${extension}`, lines);
}
