import type { Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { useChoiceParam, useNumberParam } from "@/lib/url";
import { Button } from "@/ui/Button";
import { optionsOf, ParamSelect, ParamTabs } from "@/ui/controls";
import { openDialog } from "@/ui/Dialog";
import { HealthNotice } from "@/ui/Health";
import { History } from "@/ui/History";
import { Link } from "@/ui/Link";
import { Card, Facts, PageHeader, Toolbar } from "@/ui/layout";
import { EmptyState, Loaded, Notice } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";
import { Captures } from "../groups/Captures";
import { columns, MessageTable } from "../messages/MessageTable";
import { PAGE_SIZE, PositionControls, RecordPager, usePosition } from "../messages/position";
import { StreamSearch } from "../messages/Search";
import { BucketRoutes } from "./BucketRoutes";
import { LargestSubjects } from "./DiskUsage";
import { hasShards, streamActions, ViewToStreamDialog } from "./dialogs";
import { CapturedSubjects } from "./Streams";
import { settingFacts } from "./settings";

type Props = { stream: Schema<"Stream"> };
const text = t.streams;

export function StreamDetail({ name }: { name: string }) {
  const query = useGet("/streams/{name}", { path: { name } });
  const tab = useChoiceParam("tab", ["records", "search", "subjects", "partitions", "settings"]);
  return (
    <>
      <PageHeader
        title={query.data?.rocketmq_topic ? `${name} (${query.data.rocketmq_topic})` : name}
        parent={{ path: "/streams", title: text.title }}
        description={query.data && <CapturedSubjects stream={query.data} />}
        actions={query.data && streamActions(query.data)}
      />
      <Loaded query={query}>
        {(stream) => (
          <>
            {stream.view && <StreamOffer view={stream} />}
            <HealthNotice health={stream.health} />
            <Facts
              variant="tiles"
              facts={[
                [text.records, format.number(stream.records)],
                [t.common.size, format.bytes(stream.bytes)],
                [text.partitions, stream.partitions],
                [text.pinned, format.bytes(stream.pinned_bytes)],
              ]}
            />
            {!stream.view && tab !== "search" && <History kind="stream" name={name} />}
            {tab !== "search" && <BucketRoutes stream={stream} />}
            <ParamTabs param="tab" value={tab} options={text.tabs} />
            <Card>
              {tab === "records" && <Records stream={stream} />}
              {tab === "search" && <StreamSearch stream={stream.name} />}
              {tab === "subjects" && <LargestSubjects name={stream.name} />}
              {tab === "partitions" && <Partitions stream={stream} />}
              {tab === "settings" && <StreamSettings stream={stream} />}
            </Card>
            {stream.view && <ViewCaptures name={stream.name} />}
          </>
        )}
      </Loaded>
    </>
  );
}

function StreamOffer({ view }: { view: Schema<"Stream"> }) {
  // Another stream cannot capture the same subjects.
  if (view.stored_in?.length) {
    return (
      <Notice tone="neutral">
        {t.viewToStream.stored}
        {view.stored_in.map((name, index) => (
          <span key={name}>
            {index === 0 ? " " : ", "}
            <Link to="/streams" params={{ name }}>
              {name}
            </Link>
          </span>
        ))}
      </Notice>
    );
  }
  const open = () => openDialog(<ViewToStreamDialog view={view} />);
  return (
    <Notice tone="neutral" action={<Button onClick={open}>{t.viewToStream.action}</Button>}>
      {t.viewToStream.offer}
    </Notice>
  );
}

function ViewCaptures({ name }: { name: string }) {
  const enabled = usePermissions().canDescribe("connections");
  return <Captures captures={useGet("/captures", { query: { stream: name } }, { enabled }).data?.items} />;
}

function Records({ stream }: Props) {
  const partitions = stream.partition_details ?? [];
  const firstWithRecords = partitions.find(({ records }) => records > 0)?.partition ?? 0;
  const partition = useNumberParam("partition") ?? firstWithRecords;
  const { offset, time } = usePosition();
  const last = (offset ?? time) === undefined ? PAGE_SIZE : undefined;
  const records = useGet("/streams/{name}/records", {
    path: { name: stream.name },
    query: { partition, offset, time, last, limit: PAGE_SIZE },
  });
  const options = optionsOf(
    partitions.map((each) => String(each.partition)),
    text.partitionNumber,
  );
  return (
    <>
      <Toolbar>
        <ParamSelect param="partition" label={text.partition} options={options} fallback={String(partition)} />
        <PositionControls />
      </Toolbar>
      <Loaded query={records}>
        {({ items, start_offset, end_offset, next }) => {
          const first = Math.min(offset ?? Infinity, items[0]?.offset ?? end_offset);
          return (
            <>
              {items.length === 0 ? (
                <EmptyState {...t.records.empty} />
              ) : (
                <MessageTable
                  messages={items.map((item) => ({ ...item, stream: stream.name, partition })).toReversed()}
                  columns={[columns.offset, columns.time, columns.subject, columns.key, columns.payload]}
                />
              )}
              <RecordPager
                older={first > start_offset ? { offset: Math.max(start_offset, first - PAGE_SIZE) } : undefined}
                newer={next < end_offset ? { offset: next } : undefined}
              />
            </>
          );
        }}
      </Loaded>
    </>
  );
}

function Partitions({ stream }: Props) {
  const moves = useGet("/moves", {}, { enabled: hasShards(stream) }).data?.items;
  const shardOf = ({ partition, shard }: Schema<"Partition">) => {
    const move = moves?.find((each) => each.stream === stream.name && each.partition === partition);
    if (!move) return String(shard ?? 0);
    const progress = text.moving(move.from, move.to, format.number(move.remaining));
    return move.problem ? `${progress}: ${move.problem}` : progress;
  };
  const partitionColumns: Column<Schema<"Partition">>[] = [
    {
      header: text.partition,
      cell: ({ partition }) => (
        <Link to="/streams" params={{ name: stream.name, partition }}>
          {text.partitionNumber(String(partition))}
        </Link>
      ),
    },
    { header: text.startOffset, cell: (row) => format.number(row.start_offset), layout: "number" },
    { header: text.endOffset, cell: (row) => format.number(row.end_offset), layout: "number" },
    { header: text.records, cell: (row) => format.number(row.records), layout: "number" },
    { header: t.common.size, cell: (row) => format.bytes(row.bytes), layout: "number" },
    { header: text.pinned, cell: (row) => format.bytes(row.pinned_bytes), layout: "number" },
  ];
  if (hasShards(stream)) {
    partitionColumns.push({ header: text.shard, cell: shardOf, layout: "number" });
  }
  return (
    <Table columns={partitionColumns} rows={stream.partition_details ?? []} rowKey={({ partition }) => partition} />
  );
}

function StreamSettings({ stream: { durability, settings } }: Props) {
  return (
    <div className="card-body">
      <Facts facts={[[text.durability, text.durabilities[durability]], ...settingFacts(settings)]} />
    </div>
  );
}
