// The contents of the disk and of a stream.

import type { Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import type { Params } from "@/lib/url";
import { countColumn, sizeColumn } from "@/ui/columns";
import { Link, SubjectLink } from "@/ui/Link";
import { Card, Facts } from "@/ui/layout";
import { EmptyState, Loaded } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";

const text = t.disk;
type Part = keyof typeof text.parts;

/** The lists that show the largest resources of a part. */
const LISTS: Partial<Record<Part, { to: string; params: Params }>> = {
  stream_bytes: { to: "/streams", params: { sort: "-bytes", internal: 1 } },
  queue_bytes: { to: "/queues", params: { sort: "-ready_bytes" } },
  pinned_bytes: { to: "/streams", params: { sort: "-pinned_bytes", internal: 1 } },
};

function Share({ part, usage }: { part: Part; usage: Schema<"DiskUsage"> }) {
  const [list, size] = [LISTS[part], format.bytes(usage[part] ?? 0)];
  return (
    <>
      {list ? <Link {...list}>{size}</Link> : size}
      <progress className="disk-share" aria-hidden value={usage[part] ?? 0} max={usage.total_bytes || 1} />
    </>
  );
}

function Compression({ usage }: { usage: Schema<"DiskUsage"> }) {
  const after = format.bytes(usage.stream_bytes + usage.queue_bytes + usage.pinned_bytes);
  return <p className="card-footer muted">{text.compression(format.bytes(usage.uncompressed_bytes), after)}</p>;
}

export function DiskUsage() {
  // The server visits every log for this request, so it is not polled.
  const query = useGet("/storage/usage", {}, { poll: false });
  const parts = (Object.keys(text.parts) as Part[]).filter((part) => query.data?.[part] !== undefined);
  // A server that keeps everything in memory has no files.
  if (query.data?.total_bytes === 0) return null;
  return (
    <Card
      title={t.overview.disk}
      aside={query.data && <span className="muted">{text.total(format.bytes(query.data.total_bytes))}</span>}
    >
      <Loaded query={query}>
        {(usage) => (
          <div className="card-body">
            <Facts facts={parts.map((part) => [text.parts[part], <Share key={part} part={part} usage={usage} />])} />
          </div>
        )}
      </Loaded>
      {query.data && <Compression usage={query.data} />}
    </Card>
  );
}

const subjectColumns: Column<Schema<"SubjectSize">>[] = [
  { header: t.common.subject, cell: ({ subject }) => (subject ? <SubjectLink subject={subject} /> : NONE) },
  countColumn(t.streams.records, "records"),
  sizeColumn(t.common.size, "bytes"),
];

export function LargestSubjects({ name }: { name: string }) {
  const query = useGet("/streams/{name}/subjects", { path: { name } }, { poll: false });
  return (
    <Loaded query={query}>
      {({ items, is_estimate }) =>
        items.length === 0 ? (
          <EmptyState {...t.records.empty} />
        ) : (
          <>
            <Table columns={subjectColumns} rows={items} rowKey={({ subject }) => subject} />
            {is_estimate && <p className="card-footer muted">{text.estimate}</p>}
          </>
        )
      }
    </Loaded>
  );
}
