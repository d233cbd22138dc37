import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { Dot } from "@/ui/Badge";
import { Card, Facts } from "@/ui/layout";
import { Loaded, Notice } from "@/ui/states";
import { GuidedStart, useStartedEmpty } from "../messages/GuidedStart";
import { ActiveAlarms } from "../system/ActiveAlarms";
import { Charts } from "./Charts";
import { FlowDiagram } from "./FlowDiagram";
import { type Counter, rateOf, type Sample, type Samples, useSamples } from "./samples";

export function Overview() {
  const samples = useSamples();
  return (
    <>
      {useStartedEmpty() && <GuidedStart />}
      <ActiveAlarms />
      <Loaded query={samples}>
        {(samples) => (
          <>
            <NodeNotices {...samples.latest} />
            <Summary {...samples} />
            <Card title={t.overview.flow.title} aside={<span className="muted">{t.overview.flow.hint}</span>}>
              <FlowDiagram {...samples} />
            </Card>
            <Charts history={samples.history} />
          </>
        )}
      </Loaded>
    </>
  );
}

/** Names the nodes and shards that the figures lack, and the alarms of each node of a cluster. */
function NodeNotices({ nodes = [], missing_shards = [] }: Sample) {
  const text = t.overview;
  const notices = nodes.flatMap(({ name, error, alarms }) => {
    if (error) return [text.missingNode(name, error)];
    return nodes.length > 1 && alarms.length > 0 ? [text.nodeAlarms(name, alarms.join(", "))] : [];
  });
  return [...notices, ...missing_shards.map(text.missingShard)].map((notice) => (
    <Notice key={notice} tone="warning">
      {notice}
    </Notice>
  ));
}

function Health({ ready, alarms }: Sample) {
  const state = !ready ? "bad" : alarms > 0 ? "warning" : "good";
  return (
    <span className="inline">
      <Dot color={`var(--${state})`} />
      {t.overview.health[state]}
    </span>
  );
}

function Summary({ history, latest }: Samples) {
  const text = t.overview;
  // A rate needs two samples.
  const rate = (counter: Counter, formatter = format.compact) =>
    history.length < 2 ? NONE : t.units.perSecond(formatter(rateOf(history, counter)));
  const uptime = text.uptime(format.duration(latest.time_ms - latest.started_ms));
  return (
    <Facts
      variant="tiles"
      facts={[
        [text.status, <Health key="health" {...latest} />, latest.not_ready_reason ?? uptime],
        [text.messagesIn, rate((sample) => sample.messages_in), rate((sample) => sample.bytes_in, format.bytes)],
        [
          text.messagesOut,
          rate((sample) => sample.messages_out),
          text.dropped(format.compact(latest.messages_dropped)),
        ],
        [
          t.connections.title,
          format.number(latest.connections),
          text.subscriptions(format.number(latest.subscriptions)),
        ],
        [text.consumerLag, format.number(latest.consumer_lag), text.queued(format.number(latest.queue_ready))],
        [text.disk, format.bytes(latest.storage_bytes), text.free(format.bytes(latest.disk_free_bytes))],
      ]}
    />
  );
}
