import { Undo2 } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { confirmed } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

type Change = Schema<"ConfigChange">;
const text = t.history;

function Difference({ before, values }: Change) {
  return (
    <ul className="difference">
      {Object.entries(values).map(([key, value]) => (
        <li key={key}>
          {key} <del>{before[key] ?? text.noOverride}</del> → <ins>{value ?? text.noOverride}</ins>
        </li>
      ))}
    </ul>
  );
}

const columns: Column<Change>[] = [
  { header: text.number, cell: ({ number }) => <b>#{number}</b> },
  { header: t.common.time, cell: ({ time_ms }) => format.dateTime(time_ms) },
  { header: t.common.user, cell: ({ user }) => format.user(user) },
  { header: text.change, cell: (change) => <Difference {...change} />, layout: "wrap" },
];

function actions({ number }: Change) {
  return [
    confirmed({
      name: `#${number}`,
      label: text.rollBack,
      icon: Undo2,
      consequence: text.rollBackConsequence,
      done: text.rolledBack,
      run: () => api.post("/config/rollback", { body: { to: number - 1 } }),
    }),
  ];
}

export function ConfigHistory() {
  return (
    <ResourceList
      path="/config/history"
      area="config"
      reversed
      text={text}
      columns={columns}
      rowKey={({ number }) => number}
      actions={actions}
    />
  );
}
