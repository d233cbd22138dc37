import { api, type Schema } from "@/api/client";
import { usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { backlogColumn, countColumn, lossColumn, stateColumn } from "@/ui/columns";
import { confirmed, opens, PAUSE, RESUME } from "@/ui/FormDialog";
import { Link } from "@/ui/Link";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { EditRuleDialog, RuleDialog } from "./RuleDialog";
import { forgetActions, SilenceButton } from "./Silence";
import type { RuleKind } from "./templates";

type Task = Schema<"StreamTaskStatus">;

const text = t.tasks;

const deadLetters = lossColumn<Task>(text.deadLetters, "dead_lettered");

const nameColumn: Column<Task> = {
  header: t.common.name,
  cell: ({ name, creator }) => (
    <>
      <b>{name}</b>
      <span className="cell-note">{creator == null ? t.rules.fromFile : t.rules.creator(creator)}</span>
    </>
  ),
  layout: "lines",
};

const columns: Column<Task>[] = [
  {
    header: text.route,
    cell: ({ from, to, silent, silent_groups = [] }) => (
      <>
        <code>{from}</code>
        {to && <code className="cell-note">→ {to}</code>}
        {!!silent && (
          <span className="cell-note" title={silent_groups.join("\n")}>
            {t.silence.silent(silent, silent_groups.slice(0, 3).join(", "))}
          </span>
        )}
      </>
    ),
    layout: "lines",
  },
  stateColumn(text.states, {
    starting: "neutral",
    running: "good",
    retrying: "bad",
    paused: "warning",
    invalid: "bad",
    promoted: "neutral",
  }),
  backlogColumn(t.common.backlog, "backlog"),
  {
    header: text.oldest,
    cell: (task) => format.duration(task.oldest_age_ms),
    layout: "number",
    sort: "oldest_age_ms",
    secondary: true,
  },
  { ...countColumn(text.sent, "sent"), secondary: true },
  {
    ...deadLetters,
    cell: (task) =>
      task.dead_lettered > 0 ? (
        <Link to="/messages" params={{ subject: task.dead_letter_subject }} title={task.dead_letter_subject}>
          {deadLetters.cell(task)}
        </Link>
      ) : (
        deadLetters.cell(task)
      ),
  },
  lossColumn(t.common.dropped, ({ dropped, expired }) => dropped + expired),
  { ...lossColumn(t.sites.unknownGaps, "gaps"), secondary: true },
];

const pipelineColumns = [nameColumn, ...columns];

function pauseActions(kind: RuleKind, { name, state }: Task) {
  if (state === "invalid") return [];
  const input = { path: { name } };
  const pause = () => api.post(`/${kind}s/{name}/pause`, input);
  const resume = () => api.post(`/${kind}s/{name}/resume`, input);
  return [
    state === "paused"
      ? confirmed({ ...RESUME, name, consequence: t.rules.resumeConsequence, run: resume })
      : confirmed({ ...PAUSE, name, consequence: t.rules.pauseConsequence, run: pause }),
  ];
}

/** Only the configuration file can change what it defines. */
function editActions(kind: RuleKind, { name, creator }: Task) {
  if (creator == null) return [];
  const run = () => api.delete(`/${kind}s/{name}`, { path: { name } });
  return [
    opens(<EditRuleDialog kind={kind} name={name} />),
    confirmed({ name, consequence: t.rules.deleteConsequence, run }),
  ];
}

const create = (kind: RuleKind) => ({ label: t.rules.create[kind], dialog: <RuleDialog kind={kind} /> });

export function Pipelines() {
  return (
    <ResourceList
      path="/pipelines"
      area="pipelines"
      text={t.pipelines}
      columns={pipelineColumns}
      rowKey={({ name }) => name}
      actions={(task) => [...forgetActions(task), ...pauseActions("pipeline", task), ...editActions("pipeline", task)]}
      create={create("pipeline")}
      tools={<SilenceButton />}
    />
  );
}

const KINDS: Record<string, string> = t.connectors.kinds;

const connectorColumns: Column<Task>[] = [
  nameColumn,
  {
    header: t.common.type,
    cell: ({ kind, remote }) => (
      <>
        {KINDS[kind] ?? kind}
        <code className="cell-note">{remote}</code>
      </>
    ),
    layout: "lines",
  },
  ...columns,
];

export function Connectors() {
  const { canAlter } = usePermissions();
  const [canPause, canDefine] = [canAlter("connectors"), canAlter("connector-definitions")];
  const actions = (task: Task) => [
    ...(canPause ? pauseActions("connector", task) : []),
    ...(canDefine ? editActions("connector", task) : []),
  ];
  return (
    <ResourceList
      path="/connectors"
      text={t.connectors}
      columns={connectorColumns}
      rowKey={({ name }) => name}
      actions={canPause || canDefine ? actions : undefined}
      create={canDefine ? create("connector") : undefined}
    />
  );
}
