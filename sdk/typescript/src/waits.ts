/**
 * Waits for any number of tasks and runs with a limited number of requests.
 *
 * The server stops reading from a connection that has 512 requests in flight. One long poll for each call would
 * therefore block the results and heartbeats of the workers on the same connection.
 */

import { abortable, type Connection, LONG_POLL_MS, Semaphore } from "./connection.js";
import { RequestError } from "./errors.js";
import type { TaskStatus } from "./types.js";

const STATUS_POLLS_MAX = 256;
const BATCH_POLLS_MAX = 64;
const BATCH_SIZE_MAX = 1000;
/** While all batch polls are in use, a new task waits up to this long to join one. */
const BATCH_POLL_MS = 1000;

interface Waiter {
  id: string;
  signal?: AbortSignal;
  resolve(status: TaskStatus | undefined): void;
  reject(error: unknown): void;
}

export class Waits {
  readonly #statusPolls = new Semaphore(STATUS_POLLS_MAX);
  #batchPolls = 0;
  readonly #unassigned: Waiter[] = [];

  constructor(readonly connection: Connection) {}

  /** Sends one status request that waits for a change. */
  poll<Reply>(subject: string, fields: object, signal?: AbortSignal): Promise<Reply> {
    const body = { wait_ms: LONG_POLL_MS, ...fields };
    const send = () => this.connection.request<Reply>(subject, body, { waitMs: LONG_POLL_MS, signal });
    return abortable(this.#statusPolls.run(send), signal);
  }

  /** Waits until a task ends or asks a question. It can return earlier. */
  async settled(id: string, signal?: AbortSignal): Promise<TaskStatus> {
    const status = new Promise<TaskStatus | undefined>((resolve, reject) => {
      this.#unassigned.push({ id, signal, resolve, reject });
    });
    if (this.#batchPolls < BATCH_POLLS_MAX) {
      this.#batchPolls++;
      // The delay lets the tasks of one turn of the event loop share a request.
      setImmediate(() => this.#pollBatches());
    }

    // If the batch has no status for the task, a request of its own gets the status or the exact error.
    return (await abortable(status, signal)) ?? this.poll<TaskStatus>(`API.TASK.STATUS.${id}`, {}, signal);
  }

  /** Polls for one batch of tasks, and refills it, until no task is left. */
  async #pollBatches(): Promise<void> {
    let batch: Waiter[] = [];
    while (batch.length > 0 || this.#unassigned.length > 0) {
      const added = this.#unassigned.splice(0, BATCH_SIZE_MAX - batch.length);
      batch = await this.#pollBatch([...batch, ...added]);
    }
    this.#batchPolls--;
  }

  /** Sends one request, and returns the waiters that still wait. The waiter of a missing task gets `undefined`. */
  async #pollBatch(batch: Waiter[]): Promise<Waiter[]> {
    type Reply = { tasks: TaskStatus[]; missing: string[] };
    const body = { task_ids: [...new Set(batch.map(({ id }) => id))], wait_ms: BATCH_POLL_MS };
    try {
      const { tasks, missing } = await this.connection.request<Reply>("API.TASK.WAIT", body, { waitMs: BATCH_POLL_MS });
      const statuses = new Map<string, TaskStatus | undefined>(tasks.map((task) => [task.task_id, task]));
      for (const id of missing) statuses.set(id, undefined);

      for (const { id, resolve } of batch) {
        if (statuses.has(id)) resolve(statuses.get(id));
      }
      return batch.filter(({ id, signal }) => !statuses.has(id) && !signal?.aborted);
    } catch (error) {
      // The server rejects a whole batch for one task that the user may not read.
      const isRejected = error instanceof RequestError && error.code !== 503;
      for (const { resolve, reject } of batch) {
        if (isRejected) resolve(undefined);
        else reject(error);
      }
      return [];
    }
  }
}
