// Completes and explains the keys of a rule, and the variables, fields and functions of its expressions.

import type { Completion, CompletionContext, CompletionResult } from "@codemirror/autocomplete";
import type { Schema } from "@/api/client";
import { ruleEditor as text } from "@/i18n/ruleEditor";
import type { RuleKind } from "../ruleActions";
import { AGGREGATES, FUNCTIONS } from "./functions";

/** What the editor knows besides its text. */
export interface Vocabulary {
  kind: RuleKind;
  keys: Schema<"RuleKeyDescription">[];
  /** The fields of recent messages, each with an example of its value. */
  fields: { source: string; example?: string }[];
}

export interface Help {
  title: string;
  description: string;
  example?: string;
}

/** The keys whose strings are expressions, or in a connector the sources of values. */
const EXPRESSION_KEYS: Record<RuleKind, string[]> = {
  pipeline: ["for_each", "filter", "select", "text", "group_by", "on_change", "aggregate", "time"],
  connector: ["columns", "tags", "body"],
};

const SHARED_VARIABLES = [
  "value",
  "payload",
  "subject",
  "tokens",
  "key",
  "headers",
  "timestamp",
  "client_id",
  "user",
] as const;
const VARIABLES: Record<RuleKind, (keyof typeof text.variables)[]> = {
  pipeline: [...SHARED_VARIABLES, "raw", "item", "sparkplug"],
  connector: [...SHARED_VARIABLES, "partition", "offset"],
};

/** The values of the keys that have only a few. */
const CHOICES = new Map([
  ["type", ["sink", "source"]],
  ["start", ["first", "new"]],
  ["late", ["dead_letter", "drop"]],
  ["time_unit", ["s", "ms", "us", "ns", "rfc3339"]],
  ["format", ["json", "raw"]],
  ["sasl_mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]],
  ["types", Object.keys(text.table.types)],
]);

const CALLABLES = Object.entries<{ target?: string; parameters: string; example: string }>({
  ...FUNCTIONS,
  ...AGGREGATES,
}).map(([name, { target, parameters, example }]) => ({
  name,
  parameters,
  example,
  isMethod: target !== undefined,
  title: `${target ? `${target}.` : ""}${name}(${parameters})`,
  description: text.functions[name as keyof typeof text.functions],
}));

/** The tokens of TOML. The named groups are strings that are still open at the end of the text. */
const TOML_TOKEN = new RegExp(
  [
    /#.*/,
    /"""[\s\S]*?"""|'''[\s\S]*?'''/,
    /(?:"""|''')(?<openLong>[\s\S]*)/,
    /"(?:[^"\\\n]|\\.)*"|'[^'\n]*'/,
    /["'](?<open>.*)$/,
    /[\w-]+|[\s\S]/,
  ]
    .map(({ source }) => source)
    .join("|"),
  "g",
);

interface Place {
  /** The key of the top-level entry that contains the cursor. */
  key: string;
  /** Whether the cursor is in that key, or where a key can start. */
  isAtKey: boolean;
  /** The part of a string that precedes the cursor, if the cursor is in one. */
  string?: string;
}

/** Finds the place at the end of a text, which is usually incomplete and thus no valid TOML. */
function placeAfter(before: string): Place {
  let place: Place = { key: "", isAtKey: true };
  let depth = 0;
  for (const { 0: token, groups } of before.matchAll(TOML_TOKEN)) {
    const string = groups?.open ?? groups?.openLong;
    if (string !== undefined) place.string = string;
    else if (token === "\n" && depth <= 0) place = { key: "", isAtKey: true };
    else if (token === "[" || token === "{") depth += 1;
    else if (token === "]" || token === "}") depth -= 1;
    else if (token === "=" || token.startsWith("#")) place.isAtKey = false;
    else if (place.isAtKey && /^\w/.test(token)) place.key = token;
  }
  return place;
}

/** The server describes a key in English and in Markdown. */
const plain = (markdown: string) => markdown.replace(/\[([^\]]+)\]\([^)]*\)/g, "$1").replaceAll("`", "");

function keyOptions({ keys }: Vocabulary, document: string): Completion[] {
  const usedKeys = document.match(/^\s*\w+(?=\s*=)/gm)?.map((key) => key.trim());
  return keys
    .filter(({ name }) => !usedKeys?.includes(name))
    .map(({ name, description }) => ({ label: name, apply: `${name} = `, info: plain(description), type: "key" }));
}

function callOption({ name, parameters, description }: (typeof CALLABLES)[number]): Completion {
  // The user types the closing parenthesis after the arguments, which would double an inserted one.
  const apply = parameters ? `${name}(` : `${name}()`;
  return { label: name, apply, detail: `(${parameters})`, info: description, type: "function" };
}

function nameOptions({ kind, fields }: Vocabulary, key: string): Completion[] {
  const functions = CALLABLES.filter(
    ({ name, isMethod }) => !isMethod && (key === "aggregate" || !(name in AGGREGATES)),
  );
  return [
    // Other fields have quotes in their paths, which would end the string.
    ...fields
      .filter(({ source }) => /^value\.[\w.]+$/.test(source))
      .map(({ source, example }) => ({ label: source, detail: example?.slice(0, 24), type: "field", boost: 2 })),
    ...VARIABLES[kind].map((name) => ({ label: name, info: text.variables[name], type: "variable", boost: 1 })),
    ...(kind === "pipeline" ? functions.map(callOption) : []),
  ];
}

export function complete(context: CompletionContext, vocabulary: Vocabulary): CompletionResult | null {
  const { state, pos, explicit } = context;
  const { key, isAtKey, string } = placeAfter(state.sliceDoc(0, pos));
  const word = context.matchBefore(/[\w.]+/)?.text ?? "";
  const from = pos - word.length;

  if (string === undefined) {
    return isAtKey && (word || explicit) ? { from, options: keyOptions(vocabulary, state.sliceDoc()) } : null;
  }
  const choices = CHOICES.get(key);
  if (choices) return { from: pos - string.length, options: choices.map((label) => ({ label })) };

  // In the body of a webhook, only a placeholder has a source.
  const isExpression = EXPRESSION_KEYS[vocabulary.kind].includes(key) && (key !== "body" || /\$\{[^}]*$/.test(string));
  if (!isExpression || !(word || explicit) || /^\d/.test(word)) return null;

  // After a dot, a method can follow, unless the word is the start of a field or of a name such as `math.abs`.
  const names = nameOptions(vocabulary, key);
  const target = word.slice(0, word.lastIndexOf(".") + 1);
  if (vocabulary.kind === "pipeline" && target && !names.some(({ label }) => label.startsWith(target))) {
    return { from: from + target.length, options: CALLABLES.filter(({ isMethod }) => isMethod).map(callOption) };
  }
  return { from, options: names };
}

/** Returns the innermost function whose parentheses are open at the end of an expression. */
function openCall(expression: string) {
  const open: string[] = [];
  for (const [token, name] of expression.matchAll(/([\w.]*)\(|\)|[\w.]+/g)) {
    if (name !== undefined) open.push(name);
    else if (token === ")") open.pop();
  }
  const find = (called: string) =>
    CALLABLES.find(({ name, isMethod }) => !isMethod && called === name) ??
    CALLABLES.find(({ name, isMethod }) => isMethod && called.endsWith(`.${name}`));
  return open.map(find).findLast(Boolean);
}

/** Explains the function at the cursor, or else the key. */
export function helpAt(document: string, cursor: number, { kind, keys }: Vocabulary): Help | undefined {
  // A cursor in a name counts as being after the name and its opening parenthesis.
  const restOfName = /^[\w.]*\(?/.exec(document.slice(cursor))?.[0] ?? "";
  const { key, string } = placeAfter(document.slice(0, cursor) + restOfName);

  const isExpression = kind === "pipeline" && EXPRESSION_KEYS.pipeline.includes(key);
  const call = isExpression && string ? openCall(string) : undefined;
  if (call) return call;

  const known = keys.find(({ name }) => name === key);
  return known && { title: key, description: `${plain(known.description)} (${known.expected})` };
}
