import type { Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { t } from "@/i18n";
import { NONE } from "@/lib/format";
import { Badge, ProtocolLabel } from "@/ui/Badge";
import { Link, ResourceLink, SubjectLink } from "@/ui/Link";
import { Loaded, Notice } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";
import { ClientLink, ConsumerLink } from "../groups/Members";

const text = t.receivers;

type Receiver = Schema<"Receiver">;

function ReceiverLink({ kind, name, consumer, connection }: Receiver) {
  switch (kind) {
    case "subscription":
    case "reader":
      return <ClientLink id={connection} name={connection ? name : name || text.internal} />;
    case "consumer":
      return consumer ? <ConsumerLink of={consumer} /> : name;
    case "stream":
    case "view":
      return <ResourceLink to="/streams" name={name} />;
    case "republish":
      return <SubjectLink subject={name} />;
    case "pipeline":
    case "connector":
      return (
        <Link to={`/${kind}s`} params={{ search: name }} className="name">
          {name}
        </Link>
      );
  }
}

function offlineLabel({ consumer }: Receiver) {
  if (!consumer) return text.notRunning;
  return consumer.kind === "session" ? text.offline : text.noConsumer;
}

function Note({ receiver, storesTransient }: { receiver: Receiver; storesTransient: boolean }) {
  const stream = receiver.stream ?? receiver.consumer?.stream;
  const notes = [
    receiver.user && text.user(receiver.user),
    receiver.group && text.group(receiver.group),
    stream && text.stream(stream),
    receiver.conditional && text.conditional,
    receiver.kind === "stream" && !storesTransient && text.onlyPersistent,
  ].filter(Boolean);
  return (
    <>
      {receiver.offline && <Badge tone="warning">{offlineLabel(receiver)}</Badge>}
      {notes.length > 0 && <span className="muted"> {notes.join(" ")}</span>}
    </>
  );
}

const columns = (storesTransient: boolean): Column<Receiver>[] => [
  { header: t.common.name, cell: (receiver) => <ReceiverLink {...receiver} /> },
  {
    header: text.kind,
    cell: ({ kind, consumer, protocol }) => (
      <span className="inline">
        {protocol && <ProtocolLabel protocol={protocol} />}
        {consumer ? t.lag.kinds[consumer.kind] : text.kinds[kind]}
      </span>
    ),
  },
  { header: t.common.filter, cell: ({ filter }) => (filter ? <code>{filter}</code> : NONE) },
  { header: text.note, cell: (receiver) => <Note {...{ receiver, storesTransient }} />, layout: "wrap" },
];

/** Lists everything that gets the next message of a subject, in all protocols. */
export function Receivers({ subject }: { subject: string }) {
  const query = useGet("/receivers", { query: { subject } });
  return (
    <Loaded query={query}>
      {({ items, stores_transient, hidden, truncated }) => (
        <>
          {items.every(({ kind }) => kind === "stream" || kind === "view") && (
            <Notice tone="neutral">{text.nobody}</Notice>
          )}
          {truncated && <Notice tone="warning">{text.truncated}</Notice>}
          {hidden.length > 0 && <Notice tone="warning">{text.hidden(hidden.join(", "))}</Notice>}
          {items.length > 0 && (
            <Table columns={columns(stores_transient)} rows={items} rowKey={(receiver) => items.indexOf(receiver)} />
          )}
        </>
      )}
    </Loaded>
  );
}
