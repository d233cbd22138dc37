import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { confirmed } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { Features } from "./Queues";

const columns: Column<Schema<"Exchange">>[] = [
  { header: t.common.name, cell: ({ name }) => <b>{name}</b> },
  { header: t.common.type, cell: ({ kind }) => kind },
  { header: t.queues.features, cell: (exchange) => <Features of={exchange} /> },
];

function actions({ name, builtin }: Schema<"Exchange">) {
  const run = () => api.delete("/exchanges/{name}", { path: { name } });
  return builtin ? [] : [confirmed({ name, consequence: t.exchanges.deleteConsequence, run })];
}

export function Exchanges() {
  return (
    <ResourceList
      path="/exchanges"
      text={t.exchanges}
      columns={columns}
      rowKey={({ name }) => name}
      actions={actions}
    />
  );
}
