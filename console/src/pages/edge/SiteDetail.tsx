import type { Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { Badge } from "@/ui/Badge";
import { backlogColumn, countColumn, lossColumn } from "@/ui/columns";
import { History } from "@/ui/History";
import { SubjectLink } from "@/ui/Link";
import { Card, Facts, PageHeader } from "@/ui/layout";
import { Loaded, Notice } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";
import { age, Settings, siteActions, TONES } from "./Sites";

const text = t.sites;

const rangeColumns: Column<Schema<"DroppedRange">>[] = [
  countColumn(text.firstOffset, ({ first }) => first),
  countColumn(text.lastOffset, ({ last }) => last),
  countColumn(t.streams.records, ({ first, last }) => last - first + 1),
];

const directionColumns: Column<Schema<"SiteDirection"> & { name: string }>[] = [
  { header: text.direction, cell: ({ name }) => name },
  backlogColumn(t.common.backlog, ({ lag }) => lag),
  lossColumn(t.common.dropped, ({ dropped_records }) => dropped_records),
  lossColumn(text.unknownGaps, ({ gaps }) => gaps),
  { header: text.error, cell: ({ error }) => error, layout: "lines" },
];

export function SiteDetail({ name }: { name: string }) {
  const query = useGet("/sites/{name}", { path: { name } });
  const canAlter = usePermissions().canAlter("sites");
  return (
    <>
      <PageHeader
        title={query.data?.local ? text.local(name) : name}
        parent={{ path: "/sites", title: text.title }}
        actions={canAlter && query.data ? siteActions(query.data) : []}
      />
      <Loaded query={query}>{(site) => <Details {...site} />}</Loaded>
    </>
  );
}

function Details(site: Schema<"Site">) {
  const { name, state, oldest_unsent_ms, dropped } = site;
  const directions = (["upload", "download"] as const).map((key) => ({ name: text.directions[key], ...site[key] }));
  return (
    <>
      {site.error && <Notice tone="bad">{site.error}</Notice>}
      <Facts
        variant="tiles"
        facts={[
          [
            t.common.state,
            <Badge key="state" tone={TONES[state]}>
              {text.states[state]}
            </Badge>,
          ],
          [
            t.common.backlog,
            format.number(site.backlog_records),
            oldest_unsent_ms != null && text.oldestAge(age(oldest_unsent_ms)),
          ],
          [text.uploaded, format.number(site.uploaded_records)],
          [t.common.dropped, format.number(site.dropped_records)],
        ]}
      />
      <History kind="site" name={name} />
      <Card title={text.synchronization}>
        <Table columns={directionColumns} rows={directions} rowKey={({ name }) => name} />
        <div className="card-body">
          <Facts
            facts={[
              [t.common.lastSeen, format.dateTime(site.last_seen_ms)],
              [text.uploads, site.local ? null : <SubjectLink key="uploads" subject={`sites/${name}/#`} />],
              [text.installations, format.number(site.installations)],
              [text.version, site.version],
              [text.settings, site.settings && <Settings key="settings" {...site.settings} />],
            ]}
          />
        </div>
      </Card>
      {dropped.length > 0 && (
        <Card title={text.droppedRanges} aside={<span className="muted">{text.droppedHint}</span>}>
          <Table columns={rangeColumns} rows={dropped} rowKey={({ first }) => first} />
        </Card>
      )}
    </>
  );
}
