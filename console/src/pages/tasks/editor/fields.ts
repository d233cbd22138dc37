// Finds the fields of sample messages, and proposes a column for each. A payload is hostile input, so the work is bounded.

import { parseExactly } from "@/lib/exactJson";
import { preview, toText } from "@/lib/payload";
import type { Sample } from "./samples";

/** The types of a sink's key `types`. */
export type ColumnType =
  | "string"
  | "double"
  | "long"
  | "boolean"
  | "json"
  | "bytes"
  | "timestamp"
  | "timestamp_s"
  | "timestamp_ms"
  | "timestamp_us";

export interface Column {
  /** The source in the key `columns`, such as `value.temp`. It identifies the column. */
  source: string;
  name: string;
  type: ColumnType;
  isChosen: boolean;
  /** The index of the subject's level, if that is the source. */
  level?: number;
  /** Returns the value in a message, or `undefined` if the message lacks it. */
  read: (sample: Sample) => unknown;
}

const MAX_PAYLOAD_CHARACTERS = 256 * 1024;
const MAX_FIELDS = 100;
const MAX_DEPTH = 4;
const MAX_LEVELS = 16;
const MAX_HEADERS = 16;
/** PostgreSQL truncates a name after 63 bytes, and a suffix can follow. */
const MAX_NAME_BYTES = 58;

const RFC_3339 = /^\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)$/;
const NAME_OF_TIME = /(^|_)(ts|time|timestamp|date|datetime|at|epoch)(_|$)/;
/** The units of a time that is a number, in units per second. */
export const TIME_UNITS = { timestamp_s: 1, timestamp_ms: 1e3, timestamp_us: 1e6 } as const;
/** The years 2001 to 2096, in seconds since 1970. */
const PLAUSIBLE_SECONDS = { min: 1e9, max: 4e9 };

const documents = new WeakMap<Sample, unknown>();

function parse({ decoded, value }: Sample): unknown {
  // Firmware in C often sends the terminator of its string, which the server ignores.
  const text = (decoded ?? toText(value)).replace(/\0$/, "");
  try {
    return text.length <= MAX_PAYLOAD_CHARACTERS ? parseExactly(text) : undefined;
  } catch {
    return undefined;
  }
}

/** Returns the payload as JSON, or `undefined` if it is something else. */
function documentOf(sample: Sample): unknown {
  if (!documents.has(sample)) documents.set(sample, parse(sample));
  return documents.get(sample);
}

/** `parseExactly` keeps some numbers as objects, which have no prototype. */
const isNumber = (value: unknown) =>
  typeof value === "number" || (typeof value === "object" && value !== null && !Object.getPrototypeOf(value));

const isObject = (value: unknown): value is Record<string, unknown> =>
  typeof value === "object" && value !== null && !Array.isArray(value) && !isNumber(value);

function valueAt(document: unknown, path: string[]): unknown {
  let value = document;
  for (const name of path) value = isObject(value) && Object.hasOwn(value, name) ? value[name] : undefined;
  return value;
}

const step = (name: string) => (/^[A-Za-z_]\w*$/.test(name) ? `.${name}` : `[${JSON.stringify(name)}]`);

/** Returns the paths of the values that are not objects, by their sources. */
function leafPaths(samples: Sample[]): Map<string, string[]> {
  const paths = new Map<string, string[]>();
  const visit = (value: unknown, path: string[]) => {
    if (value === undefined || paths.size >= MAX_FIELDS) return;
    if (isObject(value) && path.length < MAX_DEPTH) {
      for (const [name, child] of Object.entries(value).slice(0, MAX_FIELDS)) visit(child, [...path, name]);
    } else {
      paths.set(`value${path.map(step).join("")}`, path);
    }
  };
  for (const sample of samples) visit(documentOf(sample), []);
  return paths;
}

/** Converts any text to a name in snake case. */
export function toIdentifier(text: string, fallback: string): string {
  const separated = text.slice(0, 200).replace(/(\p{Ll})(\p{Lu})/gu, "$1_$2");
  const words = separated.toLowerCase().match(/[\p{L}\p{N}]+/gu) ?? [fallback];
  const name = words.join("_");
  return name.slice(0, new TextEncoder().encodeInto(name, new Uint8Array(MAX_NAME_BYTES)).read);
}

function numberType(name: string, values: unknown[]): ColumnType {
  const texts = values.map((value) => JSON.stringify(value));
  const numbers = texts.map(Number);
  for (const [type, perSecond] of Object.entries(TIME_UNITS)) {
    const isPlausible = (time: number) =>
      time / perSecond >= PLAUSIBLE_SECONDS.min && time / perSecond < PLAUSIBLE_SECONDS.max;
    if (NAME_OF_TIME.test(name) && numbers.every(isPlausible)) return type as ColumnType;
  }

  // A sensor that sends 21 can send 21.5 next. Only an integer that a double would round stays an integer.
  if (texts.every((text) => /^-?\d+$/.test(text)) && !numbers.every(Number.isSafeInteger)) {
    return texts.every((text) => BigInt.asIntN(64, BigInt(text)) === BigInt(text)) ? "long" : "string";
  }
  return "double";
}

function typeOf(name: string, found: unknown[]): ColumnType {
  const values = found.filter((value) => value != null);
  if (values.length === 0) return "string";
  if (values.every(isNumber)) return numberType(name, values);
  if (values.every((value) => typeof value === "boolean")) return "boolean";
  if (values.every((value) => typeof value === "string" && RFC_3339.test(value))) return "timestamp";
  return values.some((value) => Array.isArray(value) || isObject(value)) ? "json" : "string";
}

/** Returns a column for each field of the payloads. Those of the first message are chosen. */
export function payloadColumns(samples: Sample[]): Column[] {
  return Array.from(leafPaths(samples), ([source, path]) => {
    const name = toIdentifier(path.join("_"), "value");
    const read = (sample: Sample) => valueAt(documentOf(sample), path);
    const values = samples.map(read);
    return { source, name, type: typeOf(name, values), isChosen: values[0] !== undefined, read };
  });
}

const isText = (content: Sample["value"]) => content == null || "text" in content;

function optionalColumn(source: string, name: string, read: Column["read"]): Column {
  return { source, name, type: "string", isChosen: false, read };
}

function levelColumns({ subject }: Sample): Column[] {
  const levels = subject.split("/").slice(0, MAX_LEVELS);
  return levels.map((_, level) => ({
    ...optionalColumn(`tokens[${level}]`, `level_${level}`, (sample) => sample.subject.split("/")[level]),
    level,
  }));
}

function keyAndHeaderColumns({ key, headers = [] }: Sample): Column[] {
  const names = new Set(headers.slice(0, MAX_HEADERS).map(({ name }) => name));
  const columns = Array.from(names, (name) =>
    optionalColumn(`headers${step(name)}`, toIdentifier(name, "header"), (sample) => {
      const value = sample.headers?.findLast((header) => header.name === name)?.value;
      return value && preview(value);
    }),
  );
  if (!key) return columns;
  const keyColumn = optionalColumn("key", "key", (sample) => sample.key && preview(sample.key));
  return [{ ...keyColumn, type: isText(key) ? "string" : "bytes" }, ...columns];
}

/** Returns all columns that can be filled from a message and from others like it. Their names are distinct. */
export function proposeColumns(message: Sample, others: Sample[]): Column[] {
  const fields = payloadColumns([message, ...others]);
  const columns: Column[] = [
    {
      source: "timestamp",
      name: fields.some(({ name }) => name === "time") ? "published_at" : "time",
      type: "timestamp",
      isChosen: true,
      read: ({ time_ms }) => new Date(time_ms).toJSON(),
    },
    { ...optionalColumn("subject", "subject", ({ subject }) => subject), isChosen: true },
    ...levelColumns(message),
    ...fields,
    ...keyAndHeaderColumns(message),
    {
      ...optionalColumn("payload", "payload", ({ value }) => preview(value)),
      type: isText(message.value) ? "string" : "bytes",
      isChosen: !fields.some(({ isChosen }) => isChosen),
    },
  ];

  const names = new Set<string>();
  return columns.map((column) => {
    let name = column.name;
    for (let number = 2; names.has(name); number++) name = `${column.name}_${number}`;
    names.add(name);
    return { ...column, name };
  });
}

/** Returns a value as a table shows it, or `undefined` for a null. */
export function cellText(value: unknown, type?: ColumnType): string | undefined {
  if (value == null) return undefined;
  const text = typeof value === "string" ? value : JSON.stringify(value);
  const perSecond = TIME_UNITS[type as keyof typeof TIME_UNITS];
  const time = perSecond ? new Date((Number(text) / perSecond) * 1000).toJSON() : null;
  return time ?? text.slice(0, 200);
}
