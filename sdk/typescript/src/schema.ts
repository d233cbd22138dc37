/** Checks the input of a handler with a library that implements Standard Schema, such as Zod or ArkType. */

import type { Handler } from "./worker.js";

type Issue = { readonly message: string; readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] };
type Checked<Value> = { readonly value: Value; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

/** The part of https://standardschema.dev that this package uses. */
export interface Schema<Value> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Checked<Value> | Promise<Checked<Value>>;
    readonly jsonSchema?: { readonly input: (options: { target: "draft-2020-12" }) => Record<string, unknown> };
  };
}

export interface InputOptions<Input> {
  /** Checks and converts the input. A tool also gets its `input_schema` from it. */
  input?: Schema<Input>;
}

function describe({ path = [], message }: Issue): string {
  const keys = path.map((part) => String(typeof part === "object" ? part.key : part));
  return `${["input", ...keys].join(".")}: ${message}`;
}

/** Returns a handler that checks and converts the input before it calls `handler`. */
export function checking<Input>(handler: Handler<Input>, schema?: Schema<Input>): Handler {
  if (!schema) return handler as Handler;
  return async (task) => {
    const checked = await schema["~standard"].validate(task.input);
    if (checked.issues) throw new TypeError(checked.issues.map(describe).join("; "));
    return handler(Object.assign(task, { input: checked.value }));
  };
}
