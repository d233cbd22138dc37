import { CircleStop } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { Badge, type Tone } from "@/ui/Badge";
import { CopyButton } from "@/ui/Copy";
import { confirmed } from "@/ui/FormDialog";
import { Link } from "@/ui/Link";
import { Card, Facts, PageHeader } from "@/ui/layout";
import { ResourceList } from "@/ui/ResourceList";
import { Loaded } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";

const text = t.agentRuns;

type Run = Schema<"PipelineRun">;

const TONES: Record<Schema<"TaskState">, Tone> = {
  queued: "neutral",
  working: "accent",
  completed: "good",
  failed: "bad",
  canceled: "neutral",
  timed_out: "bad",
};

function State({ state }: { state: Schema<"TaskState"> }) {
  return <Badge tone={TONES[state]}>{text.states[state]}</Badge>;
}

const progress = ({ steps }: Run) => `${steps.filter(({ state }) => state === "completed").length} / ${steps.length}`;

const duration = ({ created_ms, finished_ms }: Run) =>
  finished_ms == null ? NONE : format.duration(finished_ms - created_ms);

const columns: Column<Run>[] = [
  {
    header: text.pipeline,
    cell: ({ run_id, pipeline }) => (
      <Link to="/agent-runs" params={{ name: run_id }} className="name">
        {pipeline}
      </Link>
    ),
  },
  { header: t.common.state, cell: ({ state }) => <State state={state} /> },
  { header: text.progress, cell: progress, layout: "number" },
  { header: text.started, cell: ({ created_ms }) => format.dateTime(created_ms) },
  { header: text.duration, cell: duration, layout: "number", secondary: true },
  { header: text.startedBy, cell: ({ owner }) => format.user(owner), secondary: true },
];

const stepColumns: Column<Schema<"PipelineRunStep"> & { index: number }>[] = [
  { header: text.step, cell: ({ index }) => index },
  { header: text.target, cell: ({ target }) => target },
  { header: t.common.state, cell: ({ state }) => <State state={state} /> },
  { header: text.attempts, cell: ({ attempts }) => attempts, layout: "number" },
  { header: text.lastError, cell: ({ last_error }) => last_error ?? NONE, layout: "wrap" },
];

function actions({ run_id: id, pipeline, finished_ms }: Run) {
  if (finished_ms != null) return [];
  return [
    confirmed({
      label: text.cancel,
      icon: CircleStop,
      done: text.states.canceled,
      name: pipeline,
      consequence: text.cancelConsequence,
      run: () => api.post("/agent-runs/{id}/cancel", { path: { id } }),
    }),
  ];
}

export function Runs() {
  return (
    <ResourceList path="/agent-runs" text={text} columns={columns} rowKey={({ run_id }) => run_id} actions={actions} />
  );
}

export function RunDetail({ name }: { name: string }) {
  const query = useGet("/agent-runs/{id}", { path: { id: name } });
  return (
    <>
      <PageHeader
        title={query.data?.pipeline ?? name}
        description={query.data?.reason ?? text.run(name)}
        parent={{ path: "/agent-runs", title: text.title }}
        actions={query.data && actions(query.data)}
      />
      <Loaded query={query}>
        {(run) => (
          <>
            <Facts
              variant="tiles"
              facts={[
                [t.common.state, <State key="state" state={run.state} />],
                [text.progress, progress(run)],
                [text.duration, duration(run)],
                [text.startedBy, format.user(run.owner)],
              ]}
            />
            <Card title={text.steps}>
              <Table
                columns={stepColumns}
                rows={run.steps.map((step, index) => ({ ...step, index }))}
                rowKey={({ index }) => index}
              />
            </Card>
            {run.output != null && (
              <Card title={text.output} aside={<CopyButton text={JSON.stringify(run.output)} />}>
                <div className="card-body">
                  <pre>{JSON.stringify(run.output, null, 2)}</pre>
                </div>
              </Card>
            )}
          </>
        )}
      </Loaded>
    </>
  );
}
