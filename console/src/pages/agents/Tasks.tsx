import { CircleStop, RotateCcw } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { useParam } from "@/lib/url";
import { confirmed } from "@/ui/FormDialog";
import { Link, ResourceLink } from "@/ui/Link";
import { Card, Facts, PageHeader } from "@/ui/layout";
import { ResourceList } from "@/ui/ResourceList";
import { Loaded } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";
import { InvokeDialog } from "./InvokeDialog";
import { answer, displayed, isUnsuccessful, JsonValue, openPage, State, StateFilter } from "./work";

const text = t.agentTasks;
const work = t.agentWork;

type Task = Schema<"AgentTask">;

const titleOf = ({ agent, target, task_id }: Task) => agent || target || task_id;

const duration = ({ latency_ms }: Task) => (latency_ms == null ? NONE : format.duration(latency_ms));

const columns: Column<Task>[] = [
  {
    header: text.kinds.agent,
    cell: (task) => (
      <Link to="/agent-tasks" params={{ name: task.task_id }} className="name">
        {titleOf(task)}
      </Link>
    ),
  },
  { header: t.common.state, cell: ({ state }) => <State state={state} /> },
  { header: work.started, cell: ({ created_ms }) => format.dateTime(created_ms) },
  { header: work.duration, cell: duration, layout: "number", sort: "latency_ms" },
  { header: work.startedBy, cell: ({ caller }) => format.user(caller ?? ""), secondary: true },
  {
    header: text.run,
    cell: ({ run_id }) =>
      run_id ? (
        <Link to="/agent-runs" params={{ name: run_id }} className="mono">
          …{run_id.slice(-8)}
        </Link>
      ) : (
        NONE
      ),
    secondary: true,
  },
];

const turnColumns: Column<Schema<"TaskTurn"> & { index: number }>[] = [
  { header: t.common.time, cell: ({ created_ms }) => format.dateTime(created_ms), secondary: true },
  { header: text.sender, cell: ({ role }) => (role === "agent" ? text.kinds.agent : text.caller) },
  {
    header: text.message,
    cell: ({ text, content }) => [text, content == null ? "" : displayed(content)].join(" ").trim(),
    layout: "wrap",
  },
];

function actions(task: Task) {
  const [path, name] = [{ id: task.task_id }, titleOf(task)];
  const cancel = confirmed({
    label: text.cancel,
    icon: CircleStop,
    done: work.states.canceled,
    name,
    consequence: text.cancelConsequence,
    run: () => api.post("/agent-tasks/{id}/cancel", { path }),
  });
  const retry = confirmed({
    label: work.retry,
    icon: RotateCcw,
    done: text.retried,
    danger: false,
    name,
    consequence: isUnsuccessful(task.state) && task.saved_steps ? text.retryWithSteps : text.retryConsequence,
    run: async () => openPage("/agent-tasks", (await api.post("/agent-tasks/{id}/retry", { path })).task_id),
  });
  // The retry of a step belongs to its run.
  if (task.latency_ms != null) return task.run_id ? [] : [retry];
  if (task.question == null) return [cancel];
  const send = (input: unknown) => api.post("/agent-tasks/{id}/input", { path, body: { input, turn: task.turn } });
  return [answer(task.question, send), cancel];
}

export function AgentTasks() {
  const state = (useParam("state") || undefined) as Schema<"TaskState"> | undefined;
  return (
    <ResourceList
      path="/agent-tasks"
      query={{ state }}
      filters={<StateFilter />}
      filtered={state !== undefined}
      text={text}
      columns={columns}
      rowKey={({ task_id }) => task_id}
      actions={actions}
      create={{ label: text.invoke, dialog: <InvokeDialog /> }}
    />
  );
}

function StepResult({ id, step }: { id: string; step: string }) {
  const query = useGet("/agent-tasks/{id}/steps/{step}", { path: { id, step } }, { poll: false });
  return (
    <div className="card-body work-details">
      <Loaded query={query}>{({ result }) => <JsonValue label={step} value={result ?? "null"} />}</Loaded>
    </div>
  );
}

/** Lists the saved steps, and shows the result of the one in the URL parameter `step`. */
function SavedSteps({ task: { task_id: id, state, steps = [] } }: { task: Task }) {
  const selected = useParam("step");
  // A completed task keeps only the names of its steps.
  const hasResults = state !== "completed";
  const stepColumns: Column<Schema<"TaskStep">>[] = [
    {
      header: t.common.name,
      cell: ({ name }) =>
        hasResults ? (
          <Link to="/agent-tasks" params={{ name: id, step: name }} className="name">
            {name}
          </Link>
        ) : (
          name
        ),
    },
    { header: t.common.time, cell: ({ saved_ms }) => format.dateTime(saved_ms), secondary: true },
    {
      header: text.executedBy,
      cell: ({ task_id }) =>
        task_id === id ? (
          text.thisTask
        ) : (
          <Link to="/agent-tasks" params={{ name: task_id }}>
            {text.earlierTask}
          </Link>
        ),
    },
  ];

  if (steps.length === 0) return null;
  return (
    <Card title={text.savedSteps}>
      <Table columns={stepColumns} rows={steps} rowKey={({ name }) => name} />
      {hasResults && selected && <StepResult id={id} step={selected} />}
    </Card>
  );
}

function TaskView({ task }: { task: Task }) {
  const { run_id, retry_of, tokens, started_ms, history = [] } = task;
  return (
    <>
      <Facts
        variant="tiles"
        facts={[
          [t.common.state, <State key="state" state={task.state} />],
          [text.waited, started_ms == null ? NONE : format.duration(started_ms - task.created_ms)],
          [work.duration, duration(task)],
          [work.startedBy, format.user(task.caller ?? "")],
        ]}
      />
      <Card title={text.details}>
        <div className="card-body work-details">
          <Facts
            facts={[
              [t.agentRuns.target, task.target || null],
              [work.started, format.dateTime(task.created_ms)],
              [text.run, run_id && <ResourceLink key="run" to="/agent-runs" name={run_id} />],
              [text.context, task.context_id === run_id ? null : task.context_id],
              [text.retryOf, retry_of && <ResourceLink key="retry" to="/agent-tasks" name={retry_of} />],
              [text.stepRetries, task.step_retries ? format.number(task.step_retries) : null],
              [text.lastStepError, task.last_step_error],
              [t.agents.model, task.model],
              [text.tokens, tokens && `${format.number(tokens.input ?? 0)} / ${format.number(tokens.output ?? 0)}`],
              [work.traceparent, task.traceparent],
            ]}
          />
          <JsonValue label={text.instruction} value={task.task || null} />
          <div className="json-values">
            <JsonValue label={work.input} value={task.input} />
            <JsonValue label={work.question} value={task.question} />
            <JsonValue label={work.output} value={task.output} />
          </div>
        </div>
      </Card>
      <SavedSteps task={task} />
      {history.length > 0 && (
        <Card title={text.history}>
          <Table
            columns={turnColumns}
            rows={history.map((turn, index) => ({ ...turn, index }))}
            rowKey={({ index }) => index}
          />
        </Card>
      )}
    </>
  );
}

export function AgentTaskDetail({ name }: { name: string }) {
  const query = useGet("/agent-tasks/{id}", { path: { id: name } });
  return (
    <>
      <PageHeader
        title={query.data ? titleOf(query.data) : name}
        description={query.data?.reason ?? text.named(name)}
        parent={{ path: "/agent-tasks", title: text.title }}
        actions={query.data && actions(query.data)}
      />
      <Loaded query={query}>{(task) => <TaskView task={task} />}</Loaded>
    </>
  );
}
