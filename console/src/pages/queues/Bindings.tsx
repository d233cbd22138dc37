import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { Badge } from "@/ui/Badge";
import { type FormValues, TextField } from "@/ui/Form";
import { confirmed, FormDialog } from "@/ui/FormDialog";
import { ResourceLink, SubjectLink } from "@/ui/Link";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

const text = t.bindings;

const columns: Column<Schema<"Binding">>[] = [
  { header: text.source, cell: ({ source }) => source ?? <Badge tone="accent">{text.allProtocols}</Badge> },
  {
    header: t.common.filter,
    cell: ({ source, filter, headers }) => (
      <span className="inline">
        {source == null ? <SubjectLink subject={filter} /> : <code>{filter}</code>}
        {headers && <Badge>{t.message.headers}</Badge>}
      </span>
    ),
  },
  {
    header: text.destination,
    cell: ({ queue, exchange }) => (queue ? <ResourceLink to="/queues" name={queue} /> : exchange),
  },
  { header: t.queues.flags.durable, cell: ({ durable }) => format.flag(durable) },
];

function actions({ id, filter, queue, exchange }: Schema<"Binding">) {
  const run = () => api.delete("/bindings/{id}", { path: { id } });
  return [confirmed({ name: `${filter} → ${queue ?? exchange}`, consequence: text.deleteConsequence, run })];
}

function BindingDialog({ queue }: { queue?: string }) {
  const create = (form: FormValues) =>
    api.post("/bindings", { body: { queue: form.text("queue"), filter: form.text("filter") } });
  return (
    <FormDialog title={text.create} submit={create} submitLabel={t.common.create}>
      <TextField name="filter" label={t.common.filter} hint={text.filterHint} placeholder="orders/#" required />
      <TextField name="queue" label={text.queue} defaultValue={queue} required />
    </FormDialog>
  );
}

/** Lists all bindings, or those of one queue. */
export function Bindings({ queue }: { queue?: string }) {
  return (
    <ResourceList
      path="/bindings"
      query={{ queue }}
      text={text}
      columns={columns}
      rowKey={({ id }) => id}
      actions={actions}
      create={{ label: text.create, dialog: <BindingDialog queue={queue} /> }}
    />
  );
}
