import { ArrowDown, ArrowUp, ChevronsUpDown } from "lucide-react";
import type { ReactNode } from "react";
import { t } from "@/i18n";
import { setParams } from "@/lib/url";
import { type Action, IconButton } from "./Button";

export interface Column<Row> {
  header: string;
  cell: (row: Row) => ReactNode;
  /**
   * `number` aligns right, `fill` takes the remaining width on one line, `wrap` breaks long text into lines, and
   * `lines` leaves room for a `cell-note` below the value.
   */
  layout?: "number" | "fill" | "wrap" | "lines";
  /** Whether a narrow screen hides the column. */
  secondary?: boolean;
  /** The field by which the server sorts a list for this column. With a leading `-`, it falls as the column rises. */
  sort?: string;
}

export interface TableProps<Row> {
  columns: Column<Row>[];
  rows: Row[];
  rowKey: (row: Row) => string | number;
  actions?: (row: Row) => Action[];
  /** The `sort` parameter of the URL, if the rows can be sorted. */
  order?: string;
}

const reverse = (order: string) => (order.startsWith("-") ? order.slice(1) : `-${order}`);

/** Selects the descending order, then the ascending one, and then the usual one. */
function SortButton({ header, field, order }: { header: string; field: string; order: string }) {
  const [Icon, sort] =
    order === reverse(field)
      ? [ArrowDown, field]
      : order === field
        ? [ArrowUp, null]
        : [ChevronsUpDown, reverse(field)];
  return (
    <button type="button" className="sort" onClick={() => setParams({ sort })}>
      <Icon />
      {header}
    </button>
  );
}

export function Table<Row>({ columns, rows, rowKey, actions, order }: TableProps<Row>) {
  const sorted = order ? columns.find(({ sort }) => sort === order || sort === reverse(order)) : undefined;
  const direction = sorted?.sort === order ? "ascending" : "descending";
  const attributes = (column: Column<Row>) => ({
    className: column.layout,
    "data-secondary": column === sorted ? undefined : column.secondary,
  });
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: A keyboard user must be able to scroll a wide table.
    <div className="table" tabIndex={0}>
      <table>
        <thead>
          <tr>
            {columns.map((column) => (
              <th key={column.header} {...attributes(column)} aria-sort={column === sorted ? direction : undefined}>
                {column.sort && order !== undefined ? (
                  <SortButton header={column.header} field={column.sort} order={order} />
                ) : (
                  column.header
                )}
              </th>
            ))}
            {actions && (
              <th className="actions">
                <span className="visually-hidden">{t.common.actions}</span>
              </th>
            )}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={rowKey(row)}>
              {columns.map((column) => (
                <td key={column.header} data-label={column.header} {...attributes(column)}>
                  {column.cell(row)}
                </td>
              ))}
              {actions && (
                <td className="actions">
                  {actions(row).map((action) => (
                    <IconButton key={action.label} {...action} />
                  ))}
                </td>
              )}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}
