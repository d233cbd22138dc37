import type { ReactNode } from "react";
import { t } from "@/i18n";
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
}

export interface TableProps<Row> {
  columns: Column<Row>[];
  rows: Row[];
  rowKey: (row: Row) => string | number;
  actions?: (row: Row) => Action[];
}

export function Table<Row>({ columns, rows, rowKey, actions }: TableProps<Row>) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: A keyboard user must be able to scroll a wide table.
    <div className="table" tabIndex={0}>
      <table>
        <thead>
          <tr>
            {columns.map(({ header, layout, secondary }) => (
              <th key={header} className={layout} data-secondary={secondary}>
                {header}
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
              {columns.map(({ header, cell, layout, secondary }) => (
                <td key={header} className={layout} data-secondary={secondary}>
                  {cell(row)}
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
