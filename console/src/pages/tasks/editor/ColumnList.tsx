// The parts of a message, of which the user ticks those that become columns.

import { t } from "@/i18n";
import { ruleEditor } from "@/i18n/ruleEditor";
import { OptionList } from "@/ui/controls";
import { type Column, type ColumnType, cellText } from "./fields";
import type { Sample } from "./samples";

const text = ruleEditor.table;

export type ColumnChange = Partial<Pick<Column, "name" | "type" | "isChosen">>;

interface ColumnListProps {
  columns: Column[];
  samples: Sample[];
  onChange: (column: Column, change: ColumnChange) => void;
}

export function ColumnList({ columns, samples, onChange }: ColumnListProps) {
  return (
    <div className="column-list">
      <div aria-hidden>
        <span>{text.field}</span>
        <span>{text.column}</span>
        <span>{t.common.type}</span>
      </div>
      {columns.map((column) => {
        const { source, name, type, isChosen, read } = column;
        const example = cellText(samples.map(read).find((value) => value != null));
        return (
          <div key={source}>
            <label className="checkbox" title={example}>
              <input
                type="checkbox"
                aria-label={source}
                checked={isChosen}
                onChange={({ target }) => onChange(column, { isChosen: target.checked })}
              />
              <code>{source}</code>
              <code className="muted">{example}</code>
            </label>
            {isChosen && (
              <>
                <input
                  aria-label={text.columnOf(source)}
                  value={name}
                  onChange={({ target }) => onChange(column, { name: target.value })}
                  autoComplete="off"
                  spellCheck={false}
                  required
                />
                <select
                  aria-label={text.typeOf(source)}
                  value={type}
                  disabled={source === "timestamp"}
                  onChange={({ target }) => onChange(column, { type: target.value as ColumnType })}
                >
                  <OptionList options={text.types} />
                </select>
              </>
            )}
          </div>
        );
      })}
    </div>
  );
}
