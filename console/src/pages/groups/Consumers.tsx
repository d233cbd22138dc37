import { Info } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { t } from "@/i18n";
import { format, NONE, TIME_UNITS } from "@/lib/format";
import { Badge } from "@/ui/Badge";
import { backlogColumn, countColumn, nameColumn } from "@/ui/columns";
import { Dialog } from "@/ui/Dialog";
import { NumberField } from "@/ui/Form";
import { confirmed, FormDialog, opens, PAUSE, RESUME } from "@/ui/FormDialog";
import { ResourceLink } from "@/ui/Link";
import { Facts } from "@/ui/layout";
import { ResourceList } from "@/ui/ResourceList";
import { Loaded } from "@/ui/states";
import type { Column } from "@/ui/Table";

type Consumer = Schema<"Consumer">;

const text = t.consumers;

const columns: Column<Consumer>[] = [
  nameColumn,
  { header: t.groups.stream, cell: ({ stream }) => <ResourceLink to="/streams" name={stream} /> },
  { header: t.streams.partition, cell: ({ partition }) => partition, layout: "number", secondary: true },
  {
    header: t.common.state,
    cell: ({ paused_until_ms, stopped }) =>
      stopped ? (
        <Badge tone="warning">{text.stopped}</Badge>
      ) : paused_until_ms == null ? (
        <Badge tone="good">{text.active}</Badge>
      ) : (
        <Badge tone="warning">{t.common.paused}</Badge>
      ),
  },
  backlogColumn(text.pending, ({ pending }) => pending),
  countColumn(t.common.unacked, ({ unacked }) => unacked),
];

const inputOf = ({ stream, name, partition }: Consumer) => ({ path: { stream, name }, query: { partition } });

function ConsumerDialog({ consumer }: { consumer: Consumer }) {
  const query = useGet("/consumers/{stream}/{name}", inputOf(consumer));
  return (
    <Dialog title={consumer.name} wide>
      <div className="dialog-body">
        <Loaded query={query}>
          {(shown) => (
            <Facts
              variant="grid"
              facts={[
                [t.common.filter, shown.filters.join(", ") || t.common.all],
                [text.pushSubject, shown.push_subject ?? NONE],
                [text.pending, format.number(shown.pending)],
                [t.common.unacked, format.number(shown.unacked)],
                [text.redelivered, format.number(shown.redelivered)],
                [text.waiting, format.number(shown.waiting)],
                [text.nextOffset, format.number(shown.next_offset)],
                [text.ackFloor, format.number(shown.ack_floor)],
                [text.ackWait, format.limit(shown.ack_wait_ms, format.duration)],
                [text.maxDeliveries, format.limit(shown.max_deliveries, format.number)],
                [text.pausedUntil, format.dateTime(shown.paused_until_ms)],
              ]}
            />
          )}
        </Loaded>
      </div>
    </Dialog>
  );
}

function actions(consumer: Consumer) {
  const { name, paused_until_ms } = consumer;
  const input = inputOf(consumer);
  const pause = (
    <FormDialog
      title={t.common.confirm(PAUSE.label, name)}
      submitLabel={PAUSE.label}
      done={PAUSE.done}
      submit={(form) =>
        api.post("/consumers/{stream}/{name}/pause", { ...input, body: { duration_ms: form.number("duration") } })
      }
    >
      <NumberField name="duration" label={text.duration} units={TIME_UNITS} />
    </FormDialog>
  );
  const resume = () => api.post("/consumers/{stream}/{name}/resume", input);
  return [
    opens(<ConsumerDialog consumer={consumer} />, text.details, Info),
    paused_until_ms == null
      ? opens(pause, PAUSE.label, PAUSE.icon)
      : confirmed({ ...RESUME, name, consequence: text.resumeConsequence, run: resume }),
    confirmed({
      name,
      consequence: text.deleteConsequence,
      run: () => api.delete("/consumers/{stream}/{name}", input),
    }),
  ];
}

export function Consumers() {
  return (
    <ResourceList
      path="/consumers"
      text={text}
      columns={columns}
      rowKey={({ stream, partition, name }) => `${stream}/${partition}/${name}`}
      actions={actions}
    />
  );
}
