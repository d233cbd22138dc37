import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { countColumn } from "@/ui/columns";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

type TenantUsage = Schema<"TenantUsage">;

const text = t.usage;

const size = (header: string, value: (usage: TenantUsage) => number): Column<TenantUsage> => ({
  header,
  cell: (usage) => format.bytes(value(usage)),
  layout: "number",
});

const columns: Column<TenantUsage>[] = [
  { header: text.tenant, cell: ({ tenant }) => <b>{tenant || text.defaultTenant}</b> },
  countColumn(text.messagesIn, ({ messages_in }) => messages_in),
  size(text.bytesIn, ({ bytes_in }) => bytes_in),
  countColumn(text.messagesOut, ({ messages_out }) => messages_out),
  size(text.bytesOut, ({ bytes_out }) => bytes_out),
  size(text.local, ({ local_bytes }) => local_bytes),
  size(text.object, ({ object_bytes }) => object_bytes),
  countColumn(t.overview.delayed, ({ delayed_messages = 0 }) => delayed_messages),
  size(text.delayedBytes, ({ delayed_bytes = 0 }) => delayed_bytes),
];

export function Usage() {
  return <ResourceList path="/usage" text={text} columns={columns} rowKey={({ tenant }) => tenant} />;
}
