/** Requests to the subjects below `$mq9.AI.`, which are repeated while the server is unavailable. */

import { setTimeout as sleep } from "node:timers/promises";
import { InvalidArgumentError, InvalidSubjectError, type MsgHdrs, type NatsConnection } from "@nats-io/transport-node";
import { ConnectionClosed, hasCode, RequestError } from "./errors.js";
import { parse, stringify } from "./json.js";

export const PREFIX = "$mq9.AI.";
export const LONG_POLL_MS = 5000;
const REQUEST_TIMEOUT_MS = 10_000;
const RETRY_DELAY_MIN_MS = 50;
const RETRY_DELAY_MAX_MS = 1000;
/** With more chunks in flight, the pings and heartbeats on a slow link would arrive too late. */
const CHUNKS_MAX = 4;

export interface RequestOptions {
  /** The time for which the server may hold the request. */
  waitMs?: number;
  retryForMs?: number;
  headers?: MsgHdrs;
  /** Ends the retries. */
  signal?: AbortSignal;
}

/** Settles as `promise` does, but rejects as soon as `signal` aborts. */
export function abortable<T>(promise: Promise<T>, signal?: AbortSignal): Promise<T> {
  if (!signal) return promise;
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    signal.addEventListener("abort", abort);
    promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
    if (signal.aborted) abort();
  });
}

/** Limits the number of calls in progress. The others wait in order. */
export class Semaphore {
  /** The calls in progress and those that wait. */
  #calls = 0;
  readonly #waiting: (() => void)[] = [];

  constructor(readonly limit: number) {}

  async run<Result>(call: () => Promise<Result>): Promise<Result> {
    this.#calls++;
    if (this.#calls > this.limit) await new Promise<void>((start) => this.#waiting.push(start));

    try {
      return await call();
    } finally {
      this.#calls--;
      const startNext = this.#waiting.shift();
      startNext?.();
    }
  }
}

/** Converts a failure of the NATS client or of the connection. */
function throwRequestError(cause: Error): never {
  if (cause instanceof InvalidArgumentError || cause instanceof InvalidSubjectError) {
    throw new RequestError(400, `cannot send the request: ${cause.message}`, { cause });
  }
  throw new RequestError(503, `the server has not replied: ${cause.message}`, { cause });
}

export class Connection {
  readonly #chunks = new Semaphore(CHUNKS_MAX);
  #isConnected = true;
  /** One function for each request in flight. A disconnect calls them, because their replies are lost. */
  readonly #interrupts = new Set<(error: Error) => void>();

  constructor(
    readonly nats: NatsConnection,
    readonly retryForMs: number,
  ) {
    void this.#followStatus();
  }

  async #followStatus(): Promise<void> {
    for await (const { type } of this.nats.status()) {
      if (type === "reconnect") {
        this.#isConnected = true;
      } else if (type === "disconnect") {
        this.#isConnected = false;
        for (const interrupt of this.#interrupts) interrupt(new Error("the connection was lost"));
      }
    }
  }

  /** Sends a request that is safe to repeat, and returns its reply. */
  async request<Reply>(subject: string, body: object, options: RequestOptions = {}): Promise<Reply> {
    const { waitMs = 0, retryForMs = this.retryForMs, headers, signal } = options;
    const payload = body instanceof Uint8Array ? body : stringify(body);
    const attempt = () => this.#attempt(subject, payload, waitMs + REQUEST_TIMEOUT_MS, headers);
    const isChunk = subject.startsWith("API.CHUNK.");

    let delayMs = RETRY_DELAY_MIN_MS;
    let deadline: number | undefined;
    for (;;) {
      signal?.throwIfAborted();
      try {
        const reply = isChunk ? await this.#chunks.run(attempt) : await attempt();
        return reply as Reply;
      } catch (error) {
        // The time for retries starts at the first failure.
        deadline ??= performance.now() + retryForMs;
        if (!hasCode(error, 503) || performance.now() >= deadline) throw error;
      }

      const jitter = (1 + Math.random()) / 2;
      await sleep(delayMs * jitter);
      delayMs = Math.min(2 * delayMs, RETRY_DELAY_MAX_MS);
    }
  }

  /** Sends a request once. A lost connection or a missing reply throws the error 503. */
  async #attempt(subject: string, payload: string | Uint8Array, timeout: number, headers?: MsgHdrs): Promise<unknown> {
    if (this.nats.isClosed()) {
      throw new ConnectionClosed("the connection is closed", { cause: await this.nats.closed() });
    }
    if (!this.#isConnected) throw new RequestError(503, "the client is not connected to a server");

    let interrupt: (error: Error) => void = () => {};
    const response = await new Promise<{ string(): string }>((resolve, reject) => {
      interrupt = reject;
      this.#interrupts.add(interrupt);
      this.nats.request(PREFIX + subject, payload, { timeout, headers }).then(resolve, reject);
    })
      .catch(throwRequestError)
      .finally(() => this.#interrupts.delete(interrupt));

    const reply = parse(response.string()) as { error?: string; code?: number };
    if (reply.error) throw new RequestError(reply.code ?? 400, reply.error);
    return reply;
  }
}
