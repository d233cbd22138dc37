import { api, type Schema } from "@/api/client";
import { usePage } from "@/api/queries";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { preview } from "@/lib/payload";
import { openDialog } from "@/ui/Dialog";
import { type FormValues, TextField } from "@/ui/Form";
import { FormDialog } from "@/ui/FormDialog";
import { Loaded } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";
import { toast } from "@/ui/Toast";

const text = t.retainedDeletion;
const PREVIEW_MESSAGES = 10;

const columns: Column<Schema<"Message">>[] = [
  { header: t.common.subject, cell: ({ subject }) => <code>{subject}</code> },
  { header: t.message.payload, cell: ({ value }) => <code>{preview(value)}</code>, layout: "fill" },
];

/** Asks for a filter, and then shows what it would delete. */
export function DeleteRetainedDialog() {
  const showPreview = async (form: FormValues) => {
    const filter = form.text("filter");
    const matches = await api.get("/retained/count", { query: { filter } });
    if (matches.count === 0) throw new Error(text.none);
    openDialog(<PreviewDialog filter={filter} {...matches} />);
  };
  return (
    <FormDialog title={text.title} submit={showPreview} submitLabel={text.preview} done={null}>
      <TextField name="filter" label={t.common.filter} hint={text.filterHint} required />
    </FormDialog>
  );
}

function PreviewDialog({ filter, count, newest_ms }: { filter: string } & Schema<"RetainedCount">) {
  const first = usePage("/retained", { filter, limit: PREVIEW_MESSAGES });
  const remove = async () => {
    // A message that is published after the preview stays.
    const query = { filter, until_ms: newest_ms ?? undefined };
    let deleted = 0;
    let response: Schema<"RetainedDeleted">;
    do {
      response = await api.delete("/retained", { query });
      deleted += response.deleted;
    } while (response.more);
    toast(text.done(format.number(deleted)));
  };
  return (
    <FormDialog
      title={t.common.confirm(t.common.delete, filter)}
      submit={remove}
      submitLabel={text.submit(format.number(count))}
      done={null}
      danger
    >
      <p>
        <strong>{text.matches(format.number(count))}</strong> {text.consequence}{" "}
        {count > PREVIEW_MESSAGES && text.first(PREVIEW_MESSAGES)}
      </p>
      <Loaded query={first}>
        {({ items }) => <Table columns={columns} rows={items} rowKey={({ subject }) => subject ?? ""} />}
      </Loaded>
    </FormDialog>
  );
}
