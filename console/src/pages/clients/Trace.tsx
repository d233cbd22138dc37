import { Play, Radar, Square } from "lucide-react";
import { useEffect, useState } from "react";
import { type Input, type Schema, traceEvents } from "@/api/client";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { setParams, useParam } from "@/lib/url";
import { Badge } from "@/ui/Badge";
import { Button } from "@/ui/Button";
import { optionsOf } from "@/ui/controls";
import { FieldRow, Form, type FormValues, SelectField, TextField } from "@/ui/Form";
import { Card } from "@/ui/layout";
import { EmptyState, ErrorState, Loading } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";

const text = t.trace;
const MAX_EVENTS = 500;
const DURATIONS = optionsOf(["60", "300", "900"], (seconds) => format.duration(Number(seconds) * 1000));

type Row = Schema<"TraceEvent"> & { id: number };

const columns: Column<Row>[] = [
  { header: t.common.time, cell: ({ time_ms }) => <time className="muted">{format.timestamp(time_ms)}</time> },
  { header: text.connection, cell: ({ connection }) => <code>{connection}</code> },
  {
    header: text.event,
    cell: ({ description, dropped }) => (
      <>
        <code>{description}</code>{" "}
        {Boolean(dropped) && <Badge tone="warning">{t.tail.skipped(format.number(dropped))}</Badge>}
      </>
    ),
    layout: "wrap",
  },
];

/** Runs one trace at a time, and keeps its latest events, newest first. */
function useTrace() {
  const [running, setRunning] = useState<Input<"get", "/trace">>();
  const [rows, setRows] = useState<Row[]>([]);
  const [error, setError] = useState<Error>();
  useEffect(() => {
    if (!running) return;
    const controller = new AbortController();
    const read = async () => {
      let id = 0;
      for await (const events of traceEvents(running, controller.signal)) {
        const batch = events.map((event) => ({ ...event, id: ++id })).reverse();
        setRows((rows) => [...batch, ...rows].slice(0, MAX_EVENTS));
      }
    };
    const finish = (error?: Error) => {
      if (controller.signal.aborted) return;
      setError(error);
      setRunning(undefined);
    };
    setRows([]);
    setError(undefined);
    read().then(() => finish(), finish);
    return () => controller.abort();
  }, [running]);
  return { rows, error, running: running !== undefined, start: setRunning, stop: () => setRunning(undefined) };
}

export function Trace() {
  const { rows, error, running, start, stop } = useTrace();
  const submit = (form: FormValues) => {
    const query = { client: form.text("client"), filter: form.text("filter") };
    setParams(query);
    if (running) stop();
    else start({ query: { ...query, seconds: Number(form.text("seconds")) } });
  };
  return (
    <>
      <Card>
        <Form className="card-body" onSubmit={submit}>
          <FieldRow>
            <TextField
              name="client"
              label={t.common.client}
              placeholder={text.clientHint}
              defaultValue={useParam("client")}
            />
            <TextField
              name="filter"
              label={t.common.filter}
              placeholder="factory/#"
              defaultValue={useParam("filter")}
            />
            <SelectField name="seconds" label={text.duration} options={DURATIONS} />
            <Button type="submit" variant={running ? "secondary" : "primary"} icon={running ? Square : Play}>
              {running ? text.stop : text.start}
            </Button>
          </FieldRow>
        </Form>
      </Card>
      <Card>
        {error && <ErrorState error={error} />}
        {rows.length > 0 && <Table columns={columns} rows={rows} rowKey={({ id }) => id} />}
        {rows.length === 0 &&
          !error &&
          (running ? <Loading label={text.waiting} /> : <EmptyState icon={Radar} {...text.empty} />)}
      </Card>
    </>
  );
}
