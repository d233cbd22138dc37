import { useMemo } from "react";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { numericFields } from "@/lib/payload";
import { setParams, useParam } from "@/lib/url";
import { Chart } from "@/ui/Chart";
import { optionsOf, Select } from "@/ui/controls";
import type { Message } from "./MessageDialog";

const fieldName = (path: string) => (path === "$" ? t.message.payload : path.slice(2));

/** Plots a numeric field of JSON payloads over time. Without two such payloads, the plot is hidden. */
export function Plot({ messages }: { messages: Message[] }) {
  const chosen = useParam("field");
  const samples = useMemo(
    () =>
      messages
        .map(({ time_ms, value }) => ({ time: time_ms, fields: numericFields(value) }))
        .filter(({ fields }) => fields.size > 0)
        .sort((a, b) => a.time - b.time),
    [messages],
  );
  const paths = [...new Set(samples.flatMap(({ fields }) => [...fields.keys()]))];
  const path = paths.includes(chosen) ? chosen : paths[0];
  if (path === undefined || samples.length < 2) return null;

  const points = samples.filter(({ fields }) => fields.has(path));
  const values = points.map(({ fields }) => fields.get(path) ?? 0);
  return (
    <div className="plot">
      {paths.length > 1 && (
        <Select
          label={t.explorer.plotField}
          value={path}
          options={optionsOf(paths, fieldName)}
          onChange={(field) => setParams({ field })}
        />
      )}
      <Chart
        label={t.explorer.plot(fieldName(path))}
        times={points.map(({ time }) => time)}
        series={[{ name: fieldName(path), color: "var(--series-1)", values }]}
        formatValue={format.number}
        scale="fit"
      />
    </div>
  );
}
