// Shows which share of a bucket stream has gone to the bucket, and why the rest was replicated.

import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { Card } from "@/ui/layout";
import { type Column, Table } from "@/ui/Table";

const text = t.streams.bucket;
type Route = keyof typeof text.routes;
type Row = { route: Route; bytes: number };

const columns: Column<Row>[] = [
  { header: text.route, cell: ({ route }) => text.routes[route].name },
  { header: t.common.size, cell: ({ bytes }) => format.bytes(bytes), layout: "number" },
  { header: text.advice, cell: ({ route }) => text.routes[route].advice },
];

export function BucketRoutes({ stream: { bucket_bytes, bucket_percent } }: { stream: Schema<"Stream"> }) {
  if (!bucket_bytes) return null;
  const rows = (Object.keys(text.routes) as Route[])
    .map((route) => ({ route, bytes: bucket_bytes[route] ?? 0 }))
    .filter(({ bytes }) => bytes > 0);
  const share = bucket_percent == null ? text.none : text.share(bucket_percent);
  return (
    <Card title={text.title} aside={<span className="muted">{share}</span>}>
      {rows.length > 0 && <Table columns={columns} rows={rows} rowKey={({ route }) => route} />}
    </Card>
  );
}
