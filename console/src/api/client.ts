// The client of the admin API. Its paths, parameters and bodies are typed from the OpenAPI document.

import { t } from "@/i18n";
import { parseExactly } from "@/lib/exactJson";
import { type Params, selectedTenant, withPrefix, withQuery } from "@/lib/url";
import type { components, paths } from "./schema";

export type Schema<Name extends keyof components["schemas"]> = components["schemas"][Name];

const BASE = "/api/v1";
/** These paths must work when the URL names a tenant that does not exist, so that the user can select another. */
const WITHOUT_TENANT = ["/login", "/whoami", "/tenants", "/version"];
/** The responses of these paths contain the JSON values of users, whose numbers must not be rounded. */
const WITH_USER_JSON = /^\/agent-(tasks|runs|workflows)/;
const TIMEOUT_MS = 30_000;
/** A request counts as activity of the login session if it follows the user's input within this time. */
const ACTIVITY_MS = 10_000;

type Method = "get" | "put" | "post" | "patch" | "delete";
type Routes = { [P in keyof paths as P extends `${typeof BASE}${infer Rest}` ? Rest : never]: paths[P] };
type Json<T> = T extends { content: { "application/json": infer Body } } ? Body : undefined;

export type Path<M extends Method> = {
  [P in keyof Routes]: Routes[P][M] extends { responses: object } ? P : never;
}[keyof Routes];

export type Input<M extends Method, P extends keyof Routes> = Routes[P][M] extends { parameters: infer Parameters }
  ? Omit<Parameters, "header" | "cookie"> &
      (Routes[P][M] extends { requestBody: infer B } ? { body: Json<B> } : unknown)
  : never;

export type Output<M extends Method, P extends keyof Routes> = Routes[P][M] extends { responses: infer Responses }
  ? Json<Responses[keyof Responses & (200 | 201 | 204)]>
  : never;

interface UntypedInput {
  path?: Record<string, string | number>;
  query?: Params;
  body?: unknown;
}

/** An error response of the server. The code `unreachable` means that no such response arrived. */
export class ApiError extends Error {
  constructor(
    readonly code: Schema<"Code"> | "unreachable",
    message = "",
    readonly hint?: string | null,
    readonly missingEntry?: Schema<"AllowListEntry"> | null,
  ) {
    super(message);
  }
}

export const hasCode = (error: unknown, code: ApiError["code"]) => error instanceof ApiError && error.code === code;

let csrfToken = "";
let lastInputMs = Date.now();

export function setCsrfToken(token: string) {
  csrfToken = token;
}

for (const event of ["pointerdown", "keydown", "wheel"]) {
  addEventListener(
    event,
    () => {
      lastInputMs = Date.now();
    },
    { passive: true },
  );
}

function encodeSegment(value: string | number = ""): string {
  // A browser resolves these segments even if they are escaped, so the request would reach another resource.
  if (value === "." || value === "..") throw new Error(t.states.dotName(value));
  return encodeURIComponent(value);
}

function urlOf(template: string, { path = {}, query }: UntypedInput): string {
  const filled = template.replace(/\{(\w+)\}/g, (_, name) => encodeSegment(path[name]));
  return withQuery(withPrefix(BASE + filled), query);
}

async function send(method: Method, template: string, input: UntypedInput, signal: AbortSignal): Promise<Response> {
  const headers = new Headers();
  if (input.body !== undefined) headers.set("Content-Type", "application/json");
  if (method !== "get" && csrfToken) headers.set("X-CSRF-Token", csrfToken);
  if (selectedTenant() && !WITHOUT_TENANT.includes(template))
    headers.set("Tenant", encodeURIComponent(selectedTenant()));
  if (Date.now() - lastInputMs > ACTIVITY_MS) headers.set("X-Background", "1");

  const request = { method: method.toUpperCase(), headers, body: JSON.stringify(input.body), signal };
  const response = await fetch(urlOf(template, input), request).catch(() => undefined);
  if (response?.ok) return response;
  // The error page of a proxy has no JSON body.
  const body: Schema<"ErrorResponse"> | undefined = await response?.json().catch(() => undefined);
  if (!body?.error) throw new ApiError("unreachable");
  throw new ApiError(body.error.code, body.error.message, body.error.hint, body.error.missing_entry);
}

function operation<M extends Method>(method: M) {
  return async <P extends Path<M>>(path: P, input: Input<M, P>, cancel?: AbortSignal): Promise<Output<M, P>> => {
    const timeout = AbortSignal.timeout(TIMEOUT_MS);
    const signal = cancel ? AbortSignal.any([cancel, timeout]) : timeout;
    const response = await send(method, path, input as UntypedInput, signal);
    if (response.status === 204) return undefined as Output<M, P>;
    return WITH_USER_JSON.test(path) ? (parseExactly(await response.text()) as Output<M, P>) : response.json();
  };
}

export const api = {
  get: operation("get"),
  put: operation("put"),
  post: operation("post"),
  patch: operation("patch"),
  delete: operation("delete"),
};

/** Yields the events of a trace in batches, until the trace ends or `signal` aborts it. */
export async function* traceEvents(input: Input<"get", "/trace">, signal: AbortSignal) {
  const response = await send("get", "/trace", input, signal);
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let partialLine = "";
  for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
    const lines = (partialLine + chunk.value).split("\n");
    partialLine = lines.pop() ?? "";
    // Empty lines are heartbeats.
    yield lines.filter(Boolean).map((line): Schema<"TraceEvent"> => JSON.parse(line));
  }
}

export function openEventSocket({ query }: Input<"get", "/events">): WebSocket {
  const path = urlOf("/events", { query: { ...query, tenant: selectedTenant() } });
  return new WebSocket(location.origin.replace(/^http/, "ws") + path);
}
