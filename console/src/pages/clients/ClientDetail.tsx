import { useGet } from "@/api/queries";
import { usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { ProtocolLabel } from "@/ui/Badge";
import { History } from "@/ui/History";
import { Link } from "@/ui/Link";
import { Card, Facts, PageHeader } from "@/ui/layout";
import { EmptyState, Loaded } from "@/ui/states";
import { consumerColumns, lagColumn, MemberTable, workColumns } from "../groups/Members";
import { connectionActions } from "./Connections";
import { CausesOfDevice } from "./DeviceDetail";
import { ClientSubscriptions } from "./Subscriptions";

const text = t.connections;

/** The page of one connection. Its name is the id of the connection. */
export function ClientDetail({ name: id }: { name: string }) {
  const query = useGet("/connections/{id}", { path: { id } });
  const shown = query.error ? undefined : query.data;
  const editable = usePermissions().canAlter("connections");
  return (
    <>
      <PageHeader
        title={query.data?.client || t.subscriptions.ofConnection(id)}
        parent={{ path: "/connections", title: text.title }}
        actions={shown && editable ? connectionActions(shown) : undefined}
      />
      <Loaded query={query}>
        {(connection) => (
          <>
            {connection.client && <CausesOfDevice name={connection.client} />}
            <Facts
              variant="tiles"
              facts={[
                [
                  t.common.protocol,
                  <span key="protocol" className="inline">
                    <ProtocolLabel protocol={connection.protocol} />
                    {connection.channels?.protocol_version}
                  </span>,
                ],
                [text.age, format.duration(Math.max(0, Date.now() - connection.connected_at_ms))],
                [text.received, format.bytes(connection.received_bytes)],
                [text.sent, format.bytes(connection.sent_bytes)],
                [text.pending, format.bytes(connection.pending_bytes)],
              ]}
            />
            <Card
              title={text.connection}
              aside={
                connection.client && (
                  <Link to="/clients" params={{ name: connection.client }}>
                    {t.devices.history}
                  </Link>
                )
              }
            >
              <div className="card-body">
                <Facts
                  facts={[
                    [t.common.address, <code key="address">{connection.address ?? NONE}</code>],
                    [t.common.user, format.user(connection.user)],
                    [text.tenant, connection.tenant || null],
                    [text.node, connection.node],
                    ["TLS", format.flag(connection.encrypted)],
                    [text.library, connection.library || null],
                    [text.channels, connection.channels?.count],
                    ["ID", <code key="id">{connection.id}</code>],
                  ]}
                />
              </div>
            </Card>
            <Memberships connection={id} />
            <History kind="connection" name={id} />
            <ClientSubscriptions connection={connection} />
          </>
        )}
      </Loaded>
    </>
  );
}

function Memberships({ connection }: { connection: string }) {
  const query = useGet("/members", { query: { connection } });
  return (
    <Card title={text.consumes}>
      <Loaded query={query}>
        {({ items }) =>
          items.length === 0 ? (
            <EmptyState {...text.noMemberships} />
          ) : (
            <MemberTable members={items} columns={[...consumerColumns, ...workColumns(items), lagColumn]} />
          )
        }
      </Loaded>
    </Card>
  );
}
