import { useMutation } from "@tanstack/react-query";
import { useState } from "react";
import { api, type Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { t } from "@/i18n";
import { format, toLocalInput } from "@/lib/format";
import { Badge } from "@/ui/Badge";
import { Button } from "@/ui/Button";
import { optionsOf } from "@/ui/controls";
import { Dialog, useCloseDialog } from "@/ui/Dialog";
import { FieldRow, Form, type FormValues, NumberField, SelectField, TextField } from "@/ui/Form";
import { ErrorNotice, Notice } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";
import { toast } from "@/ui/Toast";

const text = t.groups;

function readTarget(form: FormValues): Schema<"OffsetSpec"> {
  const target = form.choice("target", text.targets);
  switch (target) {
    case "earliest":
    case "latest":
      return target;
    case "time":
      return { time: Date.parse(form.text("time")) };
    case "offset":
      return { offset: form.number("offset") ?? 0 };
    case "by":
      return { by: form.number("by") ?? 0 };
  }
}

function Effect({ from, to }: Schema<"OffsetChange">) {
  if (from === to) return <Badge>{text.unchanged}</Badge>;
  const records = format.number(Math.abs(to - from));
  return to < from ? (
    <Badge tone="accent">{text.replays(records)}</Badge>
  ) : (
    <Badge tone="warning">{text.skips(records)}</Badge>
  );
}

const columns: Column<Schema<"OffsetChange">>[] = [
  { header: text.stream, cell: ({ stream }) => stream },
  { header: t.streams.partition, cell: ({ partition }) => partition, layout: "number" },
  { header: text.committed, cell: ({ from }) => format.number(from), layout: "number" },
  { header: text.newOffset, cell: ({ to }) => format.number(to), layout: "number" },
  { header: text.effect, cell: (change) => <Effect {...change} /> },
];

/** The first submit previews the reset, and the second applies it. Any change to the form discards the preview. */
export function ResetOffsetsDialog({ name }: { name: string }) {
  const close = useCloseDialog();
  const group = useGet("/groups/{name}", { path: { name } }).data;
  const {
    mutate,
    reset,
    data: preview,
    error,
    isPending,
  } = useMutation({
    mutationFn: (body: Schema<"ResetOffsets">) => api.post("/groups/{name}/reset-offsets", { path: { name }, body }),
    onSuccess: ({ done }) => {
      if (!done) return;
      close();
      toast(text.resetDone);
    },
  });
  const submit = (form: FormValues) =>
    mutate({
      to: readTarget(form),
      stream: form.text("stream") || null,
      partition: form.number("partition"),
      dry_run: !preview,
    });
  return (
    <Dialog title={text.resetNamed(name)} wide>
      <Form onSubmit={submit} onChange={reset}>
        <div className="dialog-body">
          {Boolean(group?.members) && <Notice tone="warning">{text.stopConsumers}</Notice>}
          <TargetFields streams={group?.offsets?.map(({ stream }) => stream) ?? []} />
          {preview && (
            <div className="card">
              <Table
                columns={columns}
                rows={preview.items}
                rowKey={({ stream, partition }) => `${stream}/${partition}`}
              />
            </div>
          )}
        </div>
        <footer>
          <ErrorNotice error={error} />
          <Button onClick={close}>{t.common.cancel}</Button>
          <Button type="submit" variant={preview ? "danger" : "primary"} disabled={isPending}>
            {preview ? text.reset : text.preview}
          </Button>
        </footer>
      </Form>
    </Dialog>
  );
}

function TargetFields({ streams }: { streams: string[] }) {
  const [target, setTarget] = useState("earliest");
  return (
    <>
      <FieldRow>
        <SelectField
          name="target"
          label={text.target}
          options={text.targets}
          onChange={(event) => setTarget(event.target.value)}
        />
        {target === "time" && (
          <TextField
            name="time"
            label={t.common.time}
            type="datetime-local"
            step={1}
            defaultValue={toLocalInput(Date.now() - 3_600_000)}
            required
          />
        )}
        {target === "offset" && <TextField name="offset" label={t.records.offset} type="number" min={0} required />}
        {target === "by" && (
          <TextField name="by" label={t.streams.records} hint={text.shiftHint} type="number" required />
        )}
      </FieldRow>
      <FieldRow>
        <SelectField
          name="stream"
          label={text.stream}
          options={{ "": t.common.all, ...optionsOf(streams) }}
          defaultValue=""
        />
        <NumberField name="partition" label={t.streams.partition} placeholder={t.common.all} />
      </FieldRow>
    </>
  );
}
