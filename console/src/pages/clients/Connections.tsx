import { Ban, Radar, Unplug } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { PROTOCOLS, protocolName } from "@/lib/protocols";
import { navigate, pageUrl, setParams, useParam } from "@/lib/url";
import { Backlog, Badge, ProtocolLabel } from "@/ui/Badge";
import type { Action } from "@/ui/Button";
import { optionsOf, ParamCheckbox, ParamSelect } from "@/ui/controls";
import { confirmed, opens } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { ClientLink } from "../groups/Members";
import { BanDialog } from "../limits/Bans";
import { SearchAllDevices } from "./Devices";

const text = t.connections;

export const connectionColumns: Column<Schema<"Connection">>[] = [
  {
    header: t.common.client,
    cell: ({ client, id, tenant }) => <ClientLink id={id} name={client} tenant={tenant} />,
  },
  {
    header: t.common.protocol,
    cell: ({ protocol, encrypted }) => (
      <span className="inline">
        <ProtocolLabel protocol={protocol} />
        {encrypted && <Badge tone="good">TLS</Badge>}
      </span>
    ),
  },
  { header: t.common.user, cell: ({ user }) => format.user(user) },
  { header: t.common.address, cell: ({ address }) => <code>{address ?? NONE}</code> },
  { header: text.node, secondary: true, cell: ({ node }) => node },
  {
    header: text.age,
    secondary: true,
    cell: (row) => format.duration(Math.max(0, Date.now() - row.connected_at_ms)),
    layout: "number",
    sort: "-connected_at_ms",
  },
  {
    header: text.received,
    secondary: true,
    cell: (row) => format.bytes(row.received_bytes),
    layout: "number",
    sort: "received_bytes",
  },
  {
    header: text.sent,
    secondary: true,
    cell: (row) => format.bytes(row.sent_bytes),
    layout: "number",
    sort: "sent_bytes",
  },
  {
    header: text.pending,
    cell: (row) => <Backlog amount={row.pending_bytes} format={format.bytes} />,
    layout: "number",
    sort: "pending_bytes",
  },
];

export function connectionActions({ id, client, protocol, user, address }: Schema<"Connection">): Action[] {
  // Only an MQTT client always logs in with its name, which a ban and a trace need.
  const isNamed = protocol === "mqtt" && client !== "";
  const host = address?.replace(/:\d+$/, "").replace(/[[\]]/g, "") ?? "";
  const banned = isNamed ? `client:${client}` : user ? `user:${user}` : `address:${host}`;
  return [
    { label: t.trace.title, icon: Radar, run: () => navigate(pageUrl("/trace", { client: isNamed ? client : id })) },
    opens(<BanDialog id={banned} />, t.bans.ban, Ban),
    confirmed({
      name: client || id,
      label: text.disconnect,
      icon: Unplug,
      consequence: text.disconnectConsequence,
      done: text.disconnected,
      run: () => api.delete("/connections/{id}", { path: { id } }).then(() => setParams({ name: null })),
    }),
  ];
}

export function Connections() {
  const [protocol, slow] = [useParam("protocol"), useParam("slow")];
  return (
    <ResourceList
      path="/connections"
      area="connections"
      query={{ protocol, min_pending_bytes: slow ? 1 : undefined }}
      text={text}
      columns={connectionColumns}
      rowKey={({ id }) => id}
      actions={connectionActions}
      filtered={Boolean(protocol || slow)}
      filters={
        <>
          <ParamSelect
            param="protocol"
            label={t.common.protocol}
            options={{ "": t.bindings.allProtocols, ...optionsOf(PROTOCOLS, protocolName) }}
          />
          <ParamCheckbox param="slow" label={text.slowOnly} />
          <SearchAllDevices />
        </>
      }
    />
  );
}
