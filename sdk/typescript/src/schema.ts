/** Checks and converts values with a library that implements Standard Schema, such as Zod or ArkType. */

type Issue = { readonly message: string; readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] };
type Checked<Value> = { readonly value: Value; readonly issues?: undefined } | { readonly issues: readonly Issue[] };
type JsonSchemaOptions = { target: "draft-2020-12"; libraryOptions?: Record<string, unknown> };

const BASE64 = /^[\w+/-]*={0,2}$/;
const ISO_DATE = /^\d{4}-\d\d-\d\d(T|$)/;

/** The part of https://standardschema.dev that this package uses. */
export interface Schema<Value> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Checked<Value> | Promise<Checked<Value>>;
    readonly jsonSchema?: { readonly input: (options: JsonSchemaOptions) => Record<string, unknown> };
  };
}

export interface InputOptions<Input> {
  /** Checks and converts the input, and gives the `input_schema`. */
  input?: Schema<Input>;
}

/** Returns the JSON Schema of an input, if the library has one. */
export function jsonSchemaOf(schema?: Schema<unknown>): Record<string, unknown> | undefined {
  // Without these options, Zod throws for bytes and dates, which are sent as text.
  const override = ({ zodSchema, jsonSchema }: { zodSchema: Schema<unknown>; jsonSchema: object }) => {
    if (Object.keys(jsonSchema).some((keyword) => keyword !== "description")) return;
    if (acceptsOnly(zodSchema, Buffer.alloc(1)))
      Object.assign(jsonSchema, { type: "string", contentEncoding: "base64" });
    if (acceptsOnly(zodSchema, new Date())) Object.assign(jsonSchema, { type: "string", format: "date-time" });
  };
  const libraryOptions = { unrepresentable: "any", override };
  return schema?.["~standard"].jsonSchema?.input({ target: "draft-2020-12", libraryOptions });
}

/** Returns whether a schema accepts a sample, but not just any object. */
function acceptsOnly(schema: Schema<unknown>, sample: object): boolean {
  const accepts = (value: object) => {
    const checked = schema["~standard"].validate(value);
    if (!(checked instanceof Promise)) return !checked.issues;
    // A check that throws or is asynchronous tells nothing here.
    checked.catch(() => {});
    return false;
  };
  return accepts(sample) && !accepts({});
}

function keysOf({ path = [] }: Issue): PropertyKey[] {
  return path.map((part) => (typeof part === "object" ? part.key : part));
}

function placeOf(issue: Issue): string {
  return keysOf(issue)
    .map((key) => `.${String(key)}`)
    .join("");
}

/** A text in JSON data that can stand for bytes or a date. */
interface EncodedText {
  readonly issue: Issue;
  readonly text: string;
  replace(value: unknown): void;
}

/** Returns the text to which an issue refers, if it can be decoded. */
function findText(root: { value: unknown }, issue: Issue): EncodedText | undefined {
  let parent = root as Record<PropertyKey, unknown>;
  let last: PropertyKey = "value";
  for (const key of keysOf(issue)) {
    const child: unknown = parent[last];
    if (typeof child !== "object" || child === null || !Object.hasOwn(child, key)) return undefined;
    parent = child as Record<PropertyKey, unknown>;
    last = key;
  }

  const text = parent[last];
  if (typeof text !== "string" || !(ISO_DATE.test(text) || BASE64.test(text))) return undefined;
  return { issue, text, replace: (value) => (parent[last] = value) };
}

/**
 * Checks and converts JSON data, which it can change. `name` stands for the data in an error.
 *
 * JSON has bytes and dates as text, and a Standard Schema does not tell where it expects them. A text that the schema
 * rejects is therefore offered again in its decoded form.
 */
export async function check<Value>(schema: Schema<Value>, value: unknown, name: string): Promise<Value> {
  const root = { value };
  const validate = () => schema["~standard"].validate(root.value);
  const first = await validate();
  if (!first.issues) return first.value;

  // Bytes and dates are objects, so they must not be offered where the schema expects an ordinary object.
  const texts = first.issues.flatMap((issue) => findText(root, issue) ?? []);
  for (const { replace } of texts) replace({});
  const withObjects = texts.length > 0 ? await validate() : first;
  const rejectsObject = new Set(withObjects.issues?.map(placeOf));

  for (const { issue, text, replace } of texts) {
    if (!rejectsObject.has(placeOf(issue))) replace(text);
    else replace(ISO_DATE.test(text) ? new Date(text) : Buffer.from(text, "base64"));
  }
  const last = texts.length > 0 ? await validate() : first;
  if (!last.issues) return last.value;

  // Where the decoded form is wrong too, the first message describes the text that was sent.
  const firstMessages = new Map(texts.map(({ issue }) => [placeOf(issue), issue.message]));
  const describe = (issue: Issue) => `${name}${placeOf(issue)}: ${firstMessages.get(placeOf(issue)) ?? issue.message}`;
  throw new TypeError([...new Set(last.issues.map(describe))].join("; "));
}
