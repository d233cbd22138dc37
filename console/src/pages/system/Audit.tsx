import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { useParam } from "@/lib/url";
import { Badge } from "@/ui/Badge";
import { ParamSelect } from "@/ui/controls";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

const text = t.audit;

const columns: Column<Schema<"AuditEvent">>[] = [
  { header: t.common.time, cell: ({ time_ms }) => <time className="muted">{format.dateTime(time_ms)}</time> },
  {
    header: text.result,
    cell: ({ result }) =>
      result === "denied" ? <Badge tone="bad">{text.denied}</Badge> : <Badge tone="good">{text.done}</Badge>,
  },
  { header: t.common.user, cell: ({ user }) => <b>{format.user(user)}</b> },
  {
    header: t.tester.action,
    cell: ({ action, count, details }) => (
      <>
        <code>{action}</code> {count > 1 && <Badge>× {format.number(count)}</Badge>}
        {details && <div className="muted">{details}</div>}
      </>
    ),
    layout: "wrap",
  },
  { header: text.tenant, secondary: true, cell: ({ tenant }) => tenant || NONE },
  { header: t.common.client, secondary: true, cell: ({ client }) => client || NONE },
  { header: t.common.address, cell: ({ address }) => <code>{address ?? NONE}</code> },
];

export function Audit() {
  const result = useParam("result");
  return (
    <ResourceList
      path="/audit"
      query={{ result, reverse: true }}
      text={text}
      columns={columns}
      rowKey={({ number }) => number}
      filtered={result !== ""}
      filters={
        <ParamSelect
          param="result"
          label={text.result}
          options={{ "": text.anyResult, done: text.done, denied: text.denied }}
        />
      }
    />
  );
}
