import { Pause, Play } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { Backlog, Badge, type Tone } from "@/ui/Badge";
import { confirmed, FormDialog, opens } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

type Task = Schema<"StreamTaskStatus">;

const text = t.tasks;

const TONES: Record<Task["state"], Tone> = { starting: "neutral", running: "good", retrying: "bad", paused: "warning" };

const nameColumn: Column<Task> = { header: text.name, cell: ({ name }) => name };

const columns: Column<Task>[] = [
  { header: t.common.state, cell: ({ state }) => <Badge tone={TONES[state]}>{text.states[state]}</Badge> },
  { header: text.from, cell: ({ from }) => <code>{from}</code> },
  { header: text.to, cell: ({ to }) => (to ? <code>{to}</code> : NONE) },
  {
    header: text.backlog,
    cell: ({ backlog }) => (backlog == null ? NONE : <Backlog amount={backlog} format={format.number} />),
    layout: "number",
  },
  {
    header: text.oldest,
    cell: ({ oldest_age_ms }) => (oldest_age_ms == null ? NONE : format.duration(oldest_age_ms)),
    layout: "number",
  },
  { header: text.sent, cell: ({ sent }) => format.number(sent), layout: "number" },
  { header: text.deadLetters, cell: ({ dead_lettered }) => format.number(dead_lettered), layout: "number" },
  { header: text.dropped, cell: ({ dropped, expired }) => format.number(dropped + expired), layout: "number" },
  { header: text.error, cell: ({ error }) => error ?? NONE, layout: "wrap" },
];

const pipelineColumns = [nameColumn, ...columns];

const connectorColumns: Column<Task>[] = [
  nameColumn,
  { header: t.common.type, cell: ({ kind }) => <code>{kind}</code> },
  { header: t.common.address, cell: ({ remote }) => remote ?? NONE },
  ...columns,
];

export function Pipelines() {
  return <ResourceList path="/pipelines" text={t.pipelines} columns={pipelineColumns} rowKey={({ name }) => name} />;
}

function actions({ name, state }: Task) {
  const { pause, paused, pauseConsequence, resume, resumed, resumeConsequence } = t.connectors;
  if (state !== "paused") {
    const run = () => api.post("/connectors/{name}/pause", { path: { name } });
    return [confirmed({ label: pause, icon: Pause, done: paused, name, consequence: pauseConsequence, run })];
  }
  const submit = () => api.post("/connectors/{name}/resume", { path: { name } });
  const dialog = (
    <FormDialog title={t.common.confirm(resume, name)} submit={submit} submitLabel={resume} done={resumed}>
      <p>{resumeConsequence}</p>
    </FormDialog>
  );
  return [opens(dialog, resume, Play)];
}

export function Connectors() {
  return (
    <ResourceList
      path="/connectors"
      area="connectors"
      text={t.connectors}
      columns={connectorColumns}
      rowKey={({ name }) => name}
      actions={actions}
    />
  );
}
