/** The objects of the protocol, with the field names that it has. Payloads are any JSON values. */

export type State = "queued" | "working" | "input_required" | "completed" | "failed" | "canceled" | "timed_out";

/** The receiver of a task. A string is the name of an agent. */
export type Target = string | { capability: string } | { tool: string };

interface CommonRegistration {
  description?: string;
  mailbox?: string;
  /** The limit for all workers together. */
  max_concurrency?: number;
  /** A task fails when it has lost this many workers. The default is 5. */
  max_deliveries?: number;
  /** The time without progress after which a task ends, unless it has its own limit. The default is 60,000. */
  timeout_ms?: number;
  /** The JSON Schema of the input. The default follows from the option `input`. */
  input_schema?: Record<string, unknown>;
}

/** The description of an agent. */
export interface Registration extends CommonRegistration {
  capabilities?: string[];
  model?: string;
  metadata?: Record<string, unknown>;
  agent_card?: Record<string, unknown>;
  heartbeat_timeout_ms?: number;
}

/** The description of a tool. */
export type ToolRegistration = CommonRegistration;

/** A registered agent. */
export interface Agent {
  name: string;
  description: string;
  capabilities: string[];
  status: "online" | "busy" | "offline";
  metadata?: unknown;
  input_schema?: Record<string, unknown>;
  score?: number;
}

/** A question of the agent or an answer of the caller. */
export interface Turn {
  role: "agent" | "caller";
  text: string;
  content: unknown;
}

/** The state of a task. */
export interface TaskStatus {
  task_id: string;
  state: State;
  agent: string | null;
  /** The number of questions that were answered. */
  turn: number;
  lost_deliveries: number;
  saved_steps: number;
  step_retries: number;
  last_step_error: string | null;
  question?: unknown;
  output?: unknown;
  reason?: string | null;
}

type Scalar = string | number | bigint | boolean;

/** A test of `value`, which is a source such as `step.review.output.approved`. It has one comparison. */
export interface Condition {
  value: string;
  equals?: Scalar;
  not_equals?: Scalar;
  one_of?: Scalar[];
  greater_than?: number | bigint;
  less_than?: number | bigint;
  exists?: boolean;
}

/** A step of a workflow. It has one of `agent`, `capability`, `tool` and `ask`. */
export interface Step {
  name?: string;
  agent?: string;
  capability?: string;
  tool?: string;
  ask?: string;
  /** The instruction for the agent. */
  task?: string;
  after?: string[];
  when?: Condition[];
  input_from?: string | Record<string, string>;
  timeout_ms?: number;
  retries?: number;
  retry_delay_ms?: number;
}

/** The optional fields of a workflow. */
export interface WorkflowOptions {
  description?: string;
  output_from?: string | Record<string, string>;
}

/** The state of a step of a run. */
export interface StepStatus {
  name: string;
  state: State | "skipped";
  attempts: number;
  question?: unknown;
  turn?: number | null;
  task_id?: string | null;
  last_error?: string | null;
}

/** The state of a workflow run. */
export interface RunStatus {
  run_id: string;
  workflow: string;
  state: State;
  steps: StepStatus[];
  output?: unknown;
  reason?: string | null;
}
