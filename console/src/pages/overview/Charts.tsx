import { t } from "@/i18n";
import { format } from "@/lib/format";
import { PROTOCOLS, protocolColor, protocolName } from "@/lib/protocols";
import { Chart, type Series } from "@/ui/Chart";
import { Card } from "@/ui/layout";
import { type Counter, rateOf, type Sample, traffic } from "./samples";

export function Charts({ history }: { history: Sample[] }) {
  const text = t.overview;
  const rates = (counter: Counter) => history.map((_, index) => rateOf(history, counter, index));
  const byProtocol = (values: (protocol: string) => number[]): Series[] =>
    PROTOCOLS.map((protocol) => ({
      name: protocolName(protocol),
      color: protocolColor(protocol),
      values: values(protocol),
    })).filter(({ name, values }) => name !== "HTTP" || values.some(Boolean));
  const gauges = (...named: [string, Counter][]): Series[] =>
    named.map(([name, gauge], index) => ({ name, color: `var(--series-${index + 1})`, values: history.map(gauge) }));

  const charts: [title: string, scale: "count" | "bytes", series: Series[]][] = [
    [text.publishRate, "count", byProtocol((protocol) => rates(traffic(protocol, "published")))],
    [
      text.deliveryRate,
      "count",
      byProtocol((protocol) => rates(traffic(protocol, "from_live", "from_streams", "from_queues"))),
    ],
    [t.connections.title, "count", byProtocol((protocol) => history.map(traffic(protocol, "connections")))],
    [
      text.backlog,
      "count",
      gauges(
        [text.consumerLag, (s) => s.consumer_lag],
        [text.inQueues, (s) => s.queue_ready],
        [text.delayed, (s) => s.delayed_messages],
      ),
    ],
    [
      text.memory,
      "bytes",
      gauges([text.resident, (s) => s.memory_resident_bytes], [text.accounted, (s) => s.memory_used_bytes]),
    ],
    [text.disk, "bytes", gauges([text.stored, (s) => s.storage_bytes])],
  ];
  const times = history.map((sample) => sample.time_ms);
  return (
    <div className="chart-cards">
      {charts.map(([title, scale, series]) => (
        <Card key={title} title={title}>
          <Chart
            label={title}
            {...{ times, series, scale }}
            formatValue={scale === "bytes" ? format.bytes : format.compact}
          />
        </Card>
      ))}
    </div>
  );
}
