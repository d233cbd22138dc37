// The rows that a sink will write, and the statement that creates their table.

import { ruleEditor } from "@/i18n/ruleEditor";
import { parseExactly } from "@/lib/exactJson";
import { CopyButton } from "@/ui/Copy";
import { Table } from "@/ui/Table";
import { type Column, cellText } from "./fields";
import type { TestResult } from "./ruleTest";
import type { Sample } from "./samples";
import { createTableOf, type TableSink } from "./tableSink";

const text = ruleEditor.table;
const MAX_ROWS = 5;

type Cells = (string | undefined)[];

function testedRows({ records }: TestResult, columns: Column[]): Cells[] {
  const accepted = records.filter(({ error }) => !error).toReversed();
  const rows = accepted.map(({ payload }) => parseExactly(payload) as Record<string, unknown>);
  return rows.map((row) => columns.map(({ name }) => cellText(row[name])));
}

/** A test connects to the database, so the browser computes the rows until the user asks for one. */
export function TablePreview({ sink, samples, test }: { sink: TableSink; samples: Sample[]; test?: TestResult }) {
  const { columns } = sink;
  const tested = test ? testedRows(test, columns) : [];
  const computed = samples.map((sample) => columns.map(({ read, type }) => cellText(read(sample), type)));
  const rows = (tested.length > 0 ? tested : computed).slice(0, MAX_ROWS);
  const statement = createTableOf(sink);
  return (
    <>
      <section className="table-rows" aria-label={text.rows}>
        <h3>
          {text.rows} <small className="muted">{tested.length > 0 ? text.testedRows : text.sampleRows}</small>
        </h3>
        <Table
          columns={columns.map(({ name }, column) => ({
            header: name,
            cell: ({ cells }: { cells: Cells; index: number }) => (
              <code className={cells[column] === undefined ? "muted" : undefined}>{cells[column] ?? "NULL"}</code>
            ),
          }))}
          rows={rows.map((cells, index) => ({ cells, index }))}
          rowKey={({ index }) => index}
        />
      </section>
      {statement && (
        <section className="table-statement" aria-label={text.statement}>
          <h3>
            {text.statement} <small className="muted">{text.statementHint}</small>
          </h3>
          <pre>{statement}</pre>
          <CopyButton text={statement} />
        </section>
      )}
    </>
  );
}
