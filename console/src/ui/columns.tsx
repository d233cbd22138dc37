// Table columns that several pages have in common.

import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { Backlog, Badge, type Tone } from "./Badge";
import type { Column } from "./Table";

type Amount<Row> = (row: Row) => number | null | undefined;

export const nameColumn: Column<{ name: string }> = { header: t.common.name, cell: ({ name }) => <b>{name}</b> };

export function countColumn<Row>(header: string, amount: Amount<Row>): Column<Row> {
  return { header, cell: (row) => format.number(amount(row)), layout: "number" };
}

/** Returns a column of pending work, which is highlighted unless it is zero. */
export function backlogColumn<Row>(
  header: string,
  amount: Amount<Row>,
  formatter: (amount: number) => string = format.number,
): Column<Row> {
  const cell = (row: Row) => {
    const value = amount(row);
    return value == null ? NONE : <Backlog amount={value} format={formatter} />;
  };
  return { header, cell, layout: "number" };
}

/** Returns a column of lost or rejected messages, which is highlighted unless it is zero. */
export function lossColumn<Row>(header: string, amount: (row: Row) => number, note?: (row: Row) => string) {
  const cell = (row: Row) => {
    const count = format.number(amount(row));
    return <span title={note?.(row)}>{amount(row) > 0 ? <Badge tone="bad">{count}</Badge> : count}</span>;
  };
  return { header, cell, layout: "number" } satisfies Column<Row>;
}

/** Returns a column with the state of a row and, below it, the error that explains the state. */
export function stateColumn<State extends string>(
  labels: Record<State, string>,
  tones: Record<State, Tone>,
): Column<{ state: State; error?: string | null }> {
  return {
    header: t.common.state,
    cell: ({ state, error }) => (
      <>
        <Badge tone={tones[state]}>{labels[state]}</Badge>
        {error && <p className="cell-note reason">{error}</p>}
      </>
    ),
    layout: "lines",
  };
}
