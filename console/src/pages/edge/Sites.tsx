import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { backlogColumn, countColumn, lossColumn, stateColumn } from "@/ui/columns";
import { confirmed } from "@/ui/FormDialog";
import { Link } from "@/ui/Link";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

type Site = Schema<"Site">;

const text = t.sites;

const droppedRanges = ({ dropped }: Site) => dropped.map(({ first, last }) => `${first}–${last}`).join(", ");

export const TONES = { online: "good", paused: "warning", offline: "bad" } as const;

export const age = (ms?: number | null) => format.duration(ms == null ? null : Math.max(0, Date.now() - ms));

const columns: Column<Site>[] = [
  {
    header: t.common.name,
    cell: ({ name, local }) => (
      <Link to="/sites" params={{ name }} className="name">
        {local ? text.local(name) : name}
      </Link>
    ),
  },
  stateColumn(text.states, TONES),
  backlogColumn(t.common.backlog, ({ backlog_records }) => backlog_records),
  { header: text.oldest, cell: ({ oldest_unsent_ms }) => age(oldest_unsent_ms), layout: "number" },
  countColumn(text.uploaded, ({ uploaded_records }) => uploaded_records),
  lossColumn(t.common.dropped, ({ dropped_records }) => dropped_records, droppedRanges),
  lossColumn(text.unknownGaps, ({ gaps }) => gaps ?? 0),
  { header: t.common.lastSeen, cell: ({ last_seen_ms }) => format.dateTime(last_seen_ms), secondary: true },
];

export function siteActions({ name, local, state }: Site) {
  if (local || state !== "offline") return [];
  const run = () => api.delete("/sites/{name}", { path: { name } });
  return [confirmed({ name, consequence: text.deleteConsequence, run })];
}

export function Sites() {
  return (
    <ResourceList
      path="/sites"
      area="sites"
      text={text}
      columns={columns}
      rowKey={({ name, local }) => `${local}:${name}`}
      actions={siteActions}
    />
  );
}
