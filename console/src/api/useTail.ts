import { useEffect, useState } from "react";
import { ApiError, api, hasCode, openEventSocket, type Schema } from "./client";

export const MAX_TAIL_MESSAGES = 200;
const RENDER_INTERVAL_MS = 100;
const RECONNECT_MS = 2000;

type MessageEvent = Extract<Schema<"Event">, { event: "message" }>;
export type TailMessage = ReturnType<typeof toMessage>;

interface Tail {
  status: "connecting" | "live";
  /** The latest messages, newest first. */
  messages: TailMessage[];
  /** The number of messages that the server left out because of the rate limit. */
  skipped: number;
  error?: Error;
}

let lastMessageId = 0;

function toMessage({ payload, payload_base64, ...event }: MessageEvent) {
  const value = payload == null ? { base64: payload_base64 ?? "" } : { text: payload };
  return { ...event, value, id: String(++lastMessageId) };
}

/** A browser hides the response to a failed upgrade, so this function repeats the request without the upgrade. */
async function explainClose(filter: string): Promise<Error | undefined> {
  const error = await api.get("/events", { query: { tail: filter } }).catch((error) => error);
  return error instanceof ApiError && !error.hint?.includes("WebSocket") ? error : undefined;
}

/** Receives up to `rate` messages per second that match `filter`, and reconnects after a failure. */
export function useTail(filter: string, { rate = 50, paused = false } = {}) {
  const [tail, setTail] = useState<Tail>({ status: "connecting", messages: [], skipped: 0 });

  useEffect(() => {
    if (paused) return;
    let socket: WebSocket;
    let reconnect: number | undefined;
    let stopped = false;
    let received: TailMessage[] = [];

    const onEvent = (event: Schema<"Event">) => {
      if (event.event === "message") received = [toMessage(event), ...received].slice(0, MAX_TAIL_MESSAGES);
      if (event.event === "dropped") setTail((tail) => ({ ...tail, skipped: tail.skipped + event.messages }));
    };
    const onClose = async () => {
      const error = stopped ? undefined : await explainClose(filter);
      if (stopped) return;
      setTail((tail) => ({ ...tail, status: "connecting", error }));
      const permanent = hasCode(error, "permission_denied") || hasCode(error, "invalid");
      if (!permanent) reconnect = window.setTimeout(connect, RECONNECT_MS);
    };
    const connect = () => {
      socket = openEventSocket({ query: { tail: filter, rate } });
      socket.onopen = () => setTail((tail) => ({ ...tail, status: "live", error: undefined }));
      socket.onmessage = (frame) => onEvent(JSON.parse(frame.data));
      socket.onclose = onClose;
    };
    const render = setInterval(() => {
      const batch = received;
      received = [];
      if (batch.length === 0) return;
      setTail((tail) => ({ ...tail, messages: [...batch, ...tail.messages].slice(0, MAX_TAIL_MESSAGES) }));
    }, RENDER_INTERVAL_MS);

    connect();
    return () => {
      stopped = true;
      clearInterval(render);
      clearTimeout(reconnect);
      socket.close();
      setTail((tail) => ({ ...tail, status: "connecting" }));
    };
  }, [filter, rate, paused]);

  return { ...tail, clear: () => setTail((tail) => ({ ...tail, messages: [], skipped: 0 })) };
}
