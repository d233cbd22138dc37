/** Quotes a cell (RFC 4180), and keeps a spreadsheet from evaluating it as a formula. */
function quote(cell: string | number): string {
  const isFormula = /^[=+\-@\t\r]/.test(String(cell)) && Number.isNaN(Number(cell));
  return `"${isFormula ? "'" : ""}${String(cell).replaceAll('"', '""')}"`;
}

export const csvLines = (rows: (string | number)[][]) => rows.map((cells) => `${cells.map(quote).join(",")}\r\n`);

export function saveFile(name: string, lines: string[]) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(lines, { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}
