/** The calls for a mailbox, which keeps messages until its readers fetch them. */

import { headers as createHeaders } from "@nats-io/transport-node";
import type { Connection } from "./connection.js";
import { hasCode } from "./errors.js";
import { encode, parse } from "./json.js";

export type Priority = "critical" | "urgent" | "normal" | "low";

/** A message in a mailbox. */
export interface Message {
  id: number;
  data: Uint8Array;
  sender: string;
  priority: Priority;
  key?: string;
  tags: string[];
  headers: Record<string, string>;
  createdMs: number;
  /** The number of leases so far, if the fetch has leased the message. */
  deliveries?: number;
  text(): string;
  json<Value = unknown>(): Value;
}

export interface MailboxOptions {
  /** The lifetime, or 0 for no limit. The default is one day. */
  ttlMs?: number;
  description?: string;
  /** Whether everyone can find the mailbox and send to it. */
  public?: boolean;
  maxDeliveries?: number;
  deadLetter?: string;
}

export interface SendOptions {
  priority?: Priority;
  /** The message replaces an earlier one with this key. */
  key?: string;
  tags?: string[];
  delayMs?: number;
  ttlMs?: number;
}

type Fields = Message & { msg_id: number; payload: string; create_time: number };

/** Rounds up to the whole seconds of the protocol. */
export function seconds(ms?: number): number | undefined {
  return ms === undefined ? undefined : Math.ceil(ms / 1000);
}

function toMessage(fields: Fields): Message {
  const data = Buffer.from(fields.payload, "base64");
  return {
    id: fields.msg_id,
    data,
    sender: fields.sender,
    priority: fields.priority,
    key: fields.key ?? undefined,
    tags: fields.tags ?? [],
    headers: fields.headers ?? {},
    createdMs: 1000 * fields.create_time,
    deliveries: fields.deliveries ?? undefined,
    text: () => data.toString(),
    json: <Value>() => parse(data.toString()) as Value,
  };
}

/** A mailbox on the server. `Client.createMailbox` and `Client.mailbox` return one. */
export class Mailbox {
  readonly #connection: Connection;

  constructor(
    connection: Connection,
    readonly address: string,
  ) {
    this.#connection = connection;
  }

  /**
   * Stores a message, and returns its id unless it is delayed. A value other than text or bytes is sent as JSON.
   * After an outage, the message can arrive twice.
   */
  async send(value: unknown, { priority, key, tags, delayMs, ttlMs }: SendOptions = {}): Promise<number | undefined> {
    const headers = createHeaders();
    const options = { priority, key, tags: tags?.join(","), delay: seconds(delayMs), ttl: seconds(ttlMs) };
    for (const [name, option] of Object.entries(options)) {
      if (option !== undefined) headers.set(`mq9-${name}`, String(option));
    }

    const isRaw = typeof value === "string" || value instanceof Uint8Array;
    const body = Buffer.from(isRaw ? value : encode(value));
    const reply = await this.#connection.request<{ msg_id: number }>(`MSG.SEND.${this.address}`, body, {
      headers: headers.keys().length > 0 ? headers : undefined,
    });
    return reply.msg_id < 0 ? undefined : reply.msg_id;
  }

  /** Returns the messages that a group has not acknowledged, after waiting up to `waitMs` for the first one. */
  fetch(group: string, options: { limit?: number; waitMs?: number; leaseMs?: number } = {}): Promise<Message[]> {
    const { limit, waitMs = 5000, leaseMs } = options;
    const config = { num_msgs: limit, max_wait_ms: waitMs, lease_ms: leaseMs };
    return this.#read("FETCH", { group_name: group, deliver: "earliest", config }, waitMs);
  }

  /** Acknowledges a message. The other actions apply to leases, and `delayMs` to `retry`. */
  async ack(
    group: string,
    id: number,
    { action, delayMs }: { action?: "ack" | "extend" | "retry" | "reject"; delayMs?: number } = {},
  ): Promise<void> {
    const body = { group_name: group, msg_id: id, action, delay_ms: delayMs };
    await this.#connection.request(`MSG.ACK.${this.address}`, body);
  }

  /** Returns the oldest messages that meet all conditions, without affecting a group. */
  query(options: { key?: string; tags?: string[]; fromId?: number; limit?: number } = {}): Promise<Message[]> {
    const { fromId, ...rest } = options;
    return this.#read("QUERY", { ...rest, from_id: fromId });
  }

  /** Returns the settings, the counts and the groups. */
  async info(): Promise<Record<string, unknown>> {
    const subject = `MAILBOX.INFO.${this.address}`;
    const reply = await this.#connection.request<{ mailbox: Record<string, unknown> }>(subject, {});
    return reply.mailbox;
  }

  /** Deletes a message if it exists. */
  deleteMessage(id: number): Promise<void> {
    return this.#delete(`MSG.DELETE.${this.address}.${id}`);
  }

  /** Deletes a group if it exists. */
  deleteGroup(group: string): Promise<void> {
    return this.#delete(`GROUP.DELETE.${this.address}`, { group_name: group });
  }

  /** Deletes the mailbox with its messages, if it exists. */
  delete(): Promise<void> {
    return this.#delete(`MAILBOX.REMOVE.${this.address}`);
  }

  async #read(verb: string, body: object, waitMs?: number): Promise<Message[]> {
    const subject = `MSG.${verb}.${this.address}`;
    const reply = await this.#connection.request<{ messages: Fields[] }>(subject, body, { waitMs });
    return reply.messages.map(toMessage);
  }

  async #delete(subject: string, body = {}): Promise<void> {
    await this.#connection.request(subject, body).catch((error) => {
      if (!hasCode(error, 404)) throw error;
    });
  }
}
