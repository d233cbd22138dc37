/** Write and call AI agents on RobustMQ. Start with `connect`. */

export { type CallOptions, Client, type ConnectOptions, connect, type RunOptions } from "./client.js";
export { ConnectionClosed, RequestError, RetryLater, TaskFailed } from "./errors.js";
export { InputRequired, RunHandle, type RunResultOptions, TaskHandle, type TaskResultOptions } from "./handles.js";
export { ExactNumber } from "./json.js";
export { Mailbox, type MailboxOptions, type Message, type Priority, type SendOptions } from "./mailbox.js";
export type { InputOptions, Schema } from "./schema.js";
export type { StepOptions } from "./steps.js";
export type * from "./types.js";
export type { Handler, Task, WorkerOptions } from "./worker.js";
