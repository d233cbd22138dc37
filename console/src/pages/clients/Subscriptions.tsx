import { X } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { NONE } from "@/lib/format";
import { setParams, useNumberParam, useParam } from "@/lib/url";
import { Button } from "@/ui/Button";
import { confirmed } from "@/ui/FormDialog";
import { Link, SubjectLink } from "@/ui/Link";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

const text = t.subscriptions;

type Owner = Pick<Schema<"Subscription">, "connection" | "session">;

const ownerName = ({ connection, session }: Owner) =>
  session != null ? text.ofSession(session) : connection ? text.ofConnection(connection) : "";

const columns: Column<Schema<"Subscription">>[] = [
  {
    header: t.common.filter,
    cell: ({ filter, exchange }) => (exchange ? <code>{filter}</code> : <SubjectLink subject={filter} />),
  },
  {
    header: text.owner,
    cell: ({ connection, session }) =>
      session == null && !connection ? (
        NONE
      ) : (
        <Link to="/subscriptions" params={session == null ? { connection } : { session }}>
          {ownerName({ connection, session })}
        </Link>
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
  const owner = ownerName(query);
  return (
    <ResourceList
      path="/subscriptions"
      area="connections"
      query={query}
      text={text}
      columns={columns}
      rowKey={({ id }) => id}
      actions={actions}
      filtered={owner !== ""}
      filters={
        owner && (
          <Button icon={X} onClick={() => setParams({ connection: null, session: null })}>
            {owner}
          </Button>
        )
      }
    />
  );
}
