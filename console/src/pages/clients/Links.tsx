import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { Backlog, Badge } from "@/ui/Badge";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

type Link = Schema<"Link">;

const text = t.links;

function State({ state }: Pick<Link, "state">) {
  if (state === "up") return <Badge tone="good">{text.up}</Badge>;
  return state === "down" ? <Badge tone="bad">{text.down}</Badge> : <Badge tone="warning">{text.connecting}</Badge>;
}

const columns: Column<Link>[] = [
  { header: t.common.name, cell: ({ name }) => name },
  { header: text.role, cell: ({ role }) => (role === "hub" ? text.hub : text.leaf) },
  { header: t.common.state, cell: ({ state }) => <State state={state} /> },
  { header: t.common.address, cell: ({ address }) => address, secondary: true },
  {
    header: text.roundTrip,
    cell: ({ state, rtt_micros }) => (state === "up" ? format.duration(rtt_micros / 1000) : NONE),
    layout: "number",
    secondary: true,
  },
  { header: text.received, cell: ({ messages_in }) => format.number(messages_in), layout: "number" },
  { header: text.sent, cell: ({ messages_out }) => format.number(messages_out), layout: "number" },
  {
    header: text.queued,
    cell: ({ queued_bytes }) => <Backlog amount={queued_bytes} format={format.bytes} />,
    layout: "number",
  },
  { header: text.dropped, cell: ({ dropped }) => format.number(dropped), layout: "number" },
  { header: text.error, cell: ({ error }) => error ?? NONE, layout: "wrap" },
];

export function Links() {
  return <ResourceList path="/links" text={text} columns={columns} rowKey={({ id }) => id} />;
}
