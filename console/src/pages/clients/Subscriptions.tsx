import { X } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { useGet, usePage } from "@/api/queries";
import { usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { NONE } from "@/lib/format";
import { setParams, useNumberParam, useParam } from "@/lib/url";
import { Button } from "@/ui/Button";
import { confirmed } from "@/ui/FormDialog";
import { SubjectLink } from "@/ui/Link";
import { Card } from "@/ui/layout";
import { ResourceList } from "@/ui/ResourceList";
import { type Column, Table } from "@/ui/Table";
import { ClientLink, ConsumerLink } from "../groups/Members";

const text = t.subscriptions;

const columns: Column<Schema<"Subscription">>[] = [
  {
    header: t.common.filter,
    cell: ({ filter, exchange }) => (exchange ? <code>{filter}</code> : <SubjectLink subject={filter} />),
  },
  {
    header: text.owner,
    cell: ({ client, connection, session }) =>
      session == null ? (
        <ClientLink id={connection} name={client ?? ""} />
      ) : (
        <ConsumerLink of={{ kind: "session", name: client ?? "" }} />
      ),
  },
  { header: text.group, cell: ({ group }) => group ?? NONE },
  { header: text.exchange, cell: ({ exchange }) => exchange ?? NONE },
];

/** Only a subscription of a session can be deleted. The others end with their connection. */
function actions({ id, filter, session }: Schema<"Subscription">) {
  const run = () => api.delete("/subscriptions/{id}", { path: { id } });
  return session == null ? [] : [confirmed({ name: filter, consequence: text.deleteConsequence, run })];
}

export function Subscriptions() {
  const query = { connection: useParam("connection"), session: useNumberParam("session") };
  const isFiltered = query.connection !== "" || query.session != null;
  const first = useGet("/subscriptions", { query: { ...query, limit: 1 } }, { enabled: isFiltered, poll: false });
  return (
    <ResourceList
      path="/subscriptions"
      area="connections"
      query={query}
      text={text}
      columns={columns}
      rowKey={({ id }) => id}
      actions={actions}
      filtered={isFiltered}
      filters={
        isFiltered && (
          <Button icon={X} onClick={() => setParams({ connection: null, session: null })}>
            {first.data?.items[0]?.client || text.owner}
          </Button>
        )
      }
    />
  );
}

export function SubscriptionCard({ rows }: { rows: Schema<"Subscription">[] }) {
  const editable = usePermissions().canAlter("connections");
  if (rows.length === 0) return null;
  const shown = columns.filter(({ header }) => header !== text.owner);
  return (
    <Card title={text.title}>
      <Table columns={shown} rows={rows} rowKey={({ id }) => id} actions={editable ? actions : undefined} />
    </Card>
  );
}

/** Returns the first durable subscriptions of the session of an MQTT client. */
function useDurableSubscriptions(client: string, enabled = true) {
  const sessions = usePage("/sessions", { match: client.replace(/[*\\]/g, "\\$&"), limit: 1 }, { enabled });
  const session = sessions.data?.items[0]?.id;
  return useGet("/subscriptions", { query: { session } }, { enabled: session != null }).data?.items ?? [];
}

export function SessionSubscriptions({ client }: { client: string }) {
  return <SubscriptionCard rows={useDurableSubscriptions(client)} />;
}

export function ClientSubscriptions({ connection: { id, client, protocol } }: { connection: Schema<"Connection"> }) {
  const live = useGet("/subscriptions", { query: { connection: id } }).data?.items ?? [];
  return <SubscriptionCard rows={[...useDurableSubscriptions(client, protocol === "mqtt"), ...live]} />;
}
