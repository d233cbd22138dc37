import { Download } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { csvLines, saveFile } from "@/lib/download";
import { format } from "@/lib/format";
import { useParam } from "@/lib/url";
import { Button } from "@/ui/Button";
import { countColumn } from "@/ui/columns";
import { optionsOf, ParamSelect } from "@/ui/controls";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { toast } from "@/ui/Toast";

type Day = Schema<"DailyUsage">;

const text = { ...t.usage, ...t.dailyUsage };

/** The server keeps 400 days. */
const MONTHS = 14;

const size = (header: string, value: (day: Day) => number, unit = ""): Column<Day> => ({
  header,
  cell: (day) => format.bytes(value(day)) + unit,
  layout: "number",
});

const columns: Column<Day>[] = [
  { header: text.day, cell: ({ day }) => day },
  { header: text.tenant, cell: ({ tenant }) => <b>{tenant || text.defaultTenant}</b> },
  countColumn(text.messagesIn, ({ messages_in }) => messages_in),
  size(text.bytesIn, ({ bytes_in }) => bytes_in),
  countColumn(text.messagesOut, ({ messages_out }) => messages_out),
  size(text.bytesOut, ({ bytes_out }) => bytes_out),
  countColumn(text.connectionHours, ({ connection_hours }) => connection_hours),
  size(text.local, ({ local_byte_hours }) => local_byte_hours, "·h"),
  size(text.object, ({ object_byte_hours }) => object_byte_hours, "·h"),
];

/** Returns the last day of the month that is `count` months before the current one. */
function lastDay(count: number) {
  const now = new Date();
  return new Date(Date.UTC(now.getUTCFullYear(), now.getUTCMonth() + 1 - count, 0)).toISOString().slice(0, 10);
}

const monthOf = (day: string) => day.slice(0, 7);

async function exportDays(range: { from: string; to: string }) {
  const days: Day[] = [];
  let after: string | undefined;
  do {
    const page = await api.get("/usage/daily", { query: { ...range, after, limit: 1000 } });
    days.push(...page.items);
    after = page.next ?? undefined;
  } while (after);
  saveFile(`usage-${monthOf(range.to)}.csv`, csvLines([Object.keys(days[0] ?? {}), ...days.map(Object.values)]));
}

export function DailyUsage() {
  const to = useParam("to") || lastDay(0);
  const range = { from: `${monthOf(to)}-01`, to };
  const months = Array.from({ length: MONTHS }, (_, count) => lastDay(count));
  const filters = (
    <>
      <ParamSelect param="to" fallback={lastDay(0)} label={text.month} options={optionsOf(months, monthOf)} />
      <Button icon={Download} onClick={() => exportDays(range).catch((error) => toast(String(error)))}>
        {text.export}
      </Button>
    </>
  );
  return (
    <ResourceList
      path="/usage/daily"
      query={range}
      text={text}
      filters={filters}
      columns={columns}
      rowKey={({ day, tenant }) => `${day}/${tenant}`}
    />
  );
}
