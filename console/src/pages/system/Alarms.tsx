import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { useParam } from "@/lib/url";
import { Badge } from "@/ui/Badge";
import { ParamCheckbox } from "@/ui/controls";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { SilenceButton } from "../tasks/Silence";
import { ClockNotice } from "./ActiveAlarms";

const text = t.alarms;

const columns: Column<Schema<"Alarm">>[] = [
  {
    header: t.common.state,
    cell: ({ cleared_ms }) =>
      cleared_ms == null ? <Badge tone="bad">{text.active}</Badge> : <Badge>{text.cleared}</Badge>,
  },
  { header: t.common.type, cell: ({ kind }) => <code>{kind}</code> },
  { header: t.cluster.node, cell: ({ node }) => node },
  { header: text.details, cell: ({ message }) => message, layout: "wrap" },
  { header: text.raised, cell: ({ raised_ms }) => format.dateTime(raised_ms) },
  {
    header: text.duration,
    cell: ({ raised_ms, cleared_ms }) => (cleared_ms == null ? NONE : format.duration(cleared_ms - raised_ms)),
    layout: "number",
  },
];

export function Alarms() {
  return (
    <>
      <ClockNotice />
      <ResourceList
        path="/alarms"
        query={{ raised: useParam("active") ? true : undefined }}
        text={text}
        columns={columns}
        rowKey={({ number }) => number}
        tools={<SilenceButton />}
        filters={<ParamCheckbox param="active" label={text.activeOnly} />}
      />
    </>
  );
}
