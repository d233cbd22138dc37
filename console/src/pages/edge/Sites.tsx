import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { Backlog, Badge, type Tone } from "@/ui/Badge";
import { confirmed } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

type Site = Schema<"Site">;

const text = t.sites;

const TONES: Record<Site["state"], Tone> = { online: "good", paused: "neutral", offline: "warning" };

function Dropped({ site }: { site: Site }) {
  if (site.dropped_records === 0) return format.number(0);
  return (
    <span title={site.dropped.map(({ first, last }) => `${first}–${last}`).join(", ")}>
      <Badge tone="bad">{format.number(site.dropped_records)}</Badge>
    </span>
  );
}

const age = (ms?: number | null) => (ms == null ? NONE : format.duration(Math.max(0, Date.now() - ms)));

const columns: Column<Site>[] = [
  { header: text.site, cell: ({ name, local }) => (local ? text.local(name) : name) },
  { header: text.state, cell: ({ state }) => <Badge tone={TONES[state]}>{text.states[state]}</Badge> },
  { header: text.backlog, cell: (site) => <Backlog amount={site.backlog_records} format={format.number} /> },
  { header: text.oldest, cell: ({ oldest_unsent_ms }) => age(oldest_unsent_ms) },
  { header: text.uploaded, cell: ({ uploaded_records }) => format.number(uploaded_records) },
  { header: text.dropped, cell: (site) => <Dropped site={site} /> },
  { header: text.lastSeen, cell: ({ last_seen_ms: ms }) => (ms == null ? NONE : format.dateTime(ms)) },
  { header: text.error, cell: ({ error }) => error ?? NONE, layout: "wrap" },
];

function actions({ name, local, state }: Site) {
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
      actions={actions}
    />
  );
}
