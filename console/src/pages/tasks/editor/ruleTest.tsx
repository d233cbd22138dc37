// Tests a definition on the server, and shows the outcome.

import { api, type Schema } from "@/api/client";
import { ruleEditor } from "@/i18n/ruleEditor";
import type { Tone } from "@/ui/Badge";
import { Notice } from "@/ui/states";
import type { RuleKind } from "../ruleActions";

const text = ruleEditor.test;
const RECENT = 20;

export interface TestResult {
  tone: Tone;
  summary: string;
  records: Schema<"PipelineOutput">[];
  /** What the test could not check. */
  unchecked: string[];
}

function judge(result: Omit<TestResult, "tone">): TestResult {
  const { records } = result;
  const failures = records.flatMap(({ error }) => error ?? []);
  if (failures[0] === undefined) return { ...result, tone: "good" };
  return { ...result, tone: "bad", summary: text.rejected(failures.length, records.length, failures[0]) };
}

/** Runs a rule on its recent messages, followed by `samples`. */
export async function runTest(
  kind: RuleKind,
  name: string,
  definition: string,
  samples: Schema<"PipelineSample">[] = [],
): Promise<TestResult> {
  const input = { path: { name: name || "draft" }, body: { definition, recent: RECENT, records: samples } };
  if (kind === "connector") {
    const { connection_error, ...result } = await api.post("/connectors/{name}/test", input);
    if (connection_error) return { ...result, tone: "bad", summary: connection_error };
    const count = result.records.length;
    return judge({ ...result, summary: count > 0 ? text.passed(count) : text.connects });
  }

  const { samples: count, filtered, ...result } = await api.post("/pipelines/{name}/test", input);
  if (count === 0) return { ...result, tone: "neutral", summary: text.noSamples };
  return judge({ ...result, summary: text.summary(count, result.records.length, filtered) });
}

export function TestNotice({ result: { tone, summary, unchecked } }: { result: TestResult }) {
  return (
    <Notice tone={tone}>
      {summary.charAt(0).toUpperCase() + summary.slice(1)}
      {unchecked.length > 0 && <p lang="en">{unchecked.join(" ")}</p>}
    </Notice>
  );
}
