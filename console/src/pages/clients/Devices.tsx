import type { Schema } from "@/api/client";
import { usePage } from "@/api/queries";
import { usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { useParam } from "@/lib/url";
import { Badge, ProtocolLabel } from "@/ui/Badge";
import { ParamSelect } from "@/ui/controls";
import { Link, ResourceLink } from "@/ui/Link";
import { Card } from "@/ui/layout";
import { ResourceList } from "@/ui/ResourceList";
import { type Column, Table } from "@/ui/Table";

type Device = Schema<"ClientSummary">;

const text = t.deviceProblems;

/** Returns the reason of an event and what to do, in the user's language. */
export const explain = (event: Schema<"ClientEvent">) => t.devices.reasons[event.reason] ?? event;

/** A connected device with a problem must not look healthy. */
export function DeviceState({ online, problems }: Device) {
  if (!online) return <Badge>{t.sessions.offline}</Badge>;
  return <Badge tone={problems.length > 0 ? "warning" : "good"}>{t.sessions.online}</Badge>;
}

/** A list of open connections or of sessions lacks the devices that are looked for most often. */
export function SearchAllDevices() {
  const search = useParam("search");
  if (!search) return null;
  return (
    <Link to="/clients" params={{ search }}>
      {t.devices.searchAll}
    </Link>
  );
}

const leadingColumns: Column<Device>[] = [
  { header: t.common.client, cell: ({ name }) => <ResourceLink to="/clients" name={name} /> },
  { header: t.common.state, cell: (device) => <DeviceState {...device} /> },
  {
    header: text.problem,
    cell: ({ problems }) => (
      <span className="inline wrap">
        {problems.length === 0 && NONE}
        {problems.map(({ kind }) => (
          <Badge key={kind} tone="bad">
            {text.kinds[kind]}
          </Badge>
        ))}
      </span>
    ),
  },
];

const deviceColumns: Column<Device>[] = [
  ...leadingColumns,
  { header: t.common.protocol, cell: ({ protocol }) => (protocol ? <ProtocolLabel protocol={protocol} /> : NONE) },
  { header: t.common.user, cell: ({ user }) => user || NONE },
  { header: t.devices.lastEvent, cell: ({ last_event_ms }) => format.dateTime(last_event_ms) },
];

const problemColumns: Column<Device>[] = [
  ...leadingColumns,
  {
    header: text.cause,
    cell: ({ problems }) => [...new Set(problems.map(({ cause }) => explain(cause).explanation))].join(" "),
    layout: "wrap",
  },
  {
    header: t.common.time,
    cell: ({ problems }) => format.dateTime(Math.max(...problems.map(({ cause }) => cause.time_ms ?? 0))),
  },
];

export function Devices() {
  return <ResourceList path="/clients" text={t.devices} columns={deviceColumns} rowKey={({ name }) => name} />;
}

export function DeviceProblems() {
  const kind = useParam("kind") as Schema<"ClientProblemKind"> | "";
  return (
    <ResourceList
      path="/client-problems"
      query={{ kind: kind || undefined }}
      text={text}
      columns={problemColumns}
      rowKey={({ name }) => name}
      filtered={kind !== ""}
      filters={<ParamSelect param="kind" label={text.problem} options={{ "": text.all, ...text.kinds }} />}
    />
  );
}

/** The latest problems, for the overview. */
export function LatestDeviceProblems() {
  const enabled = usePermissions().canDescribe("connections");
  const rows = usePage("/client-problems", { limit: 5 }, { enabled }).data?.items ?? [];
  if (rows.length === 0) return null;
  return (
    <Card title={text.title} aside={<Link to="/client-problems">{text.all}</Link>}>
      <Table columns={problemColumns} rows={rows} rowKey={({ name }) => name} />
    </Card>
  );
}
