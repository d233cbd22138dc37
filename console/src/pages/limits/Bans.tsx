import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { ExpiryField, type FormValues, TextField } from "@/ui/Form";
import { confirmed, FormDialog } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { readTarget, Target, TargetFields } from "./target";

const text = t.bans;

const columns: Column<Schema<"Ban">>[] = [
  { header: t.common.appliesTo, cell: ({ id }) => <Target id={id} kinds={text.kinds} /> },
  { header: text.reason, cell: ({ reason }) => reason || NONE, layout: "wrap" },
  { header: t.common.expires, cell: ({ until_ms }) => format.expiry(until_ms) },
];

/** Creates a ban, or replaces the ban with the same target. */
export function BanDialog({ id }: { id?: string }) {
  const save = (form: FormValues) =>
    api.put("/bans/{id}", {
      path: { id: readTarget(form) },
      body: { reason: form.text("reason"), expires_in: form.seconds("expiry") },
    });
  return (
    <FormDialog title={text.create} submit={save} submitLabel={text.ban} danger>
      <p className="muted">{text.consequence}</p>
      <TargetFields id={id} kinds={text.kinds} />
      <TextField name="reason" label={text.reason} placeholder={t.common.optional} />
      <ExpiryField name="expiry" />
    </FormDialog>
  );
}

function actions({ id }: Schema<"Ban">) {
  return [
    confirmed({ name: id, consequence: text.deleteConsequence, run: () => api.delete("/bans/{id}", { path: { id } }) }),
  ];
}

export function Bans() {
  return (
    <ResourceList
      path="/bans"
      area="bans"
      text={text}
      columns={columns}
      rowKey={({ id }) => id}
      actions={actions}
      create={{ label: text.create, dialog: <BanDialog /> }}
    />
  );
}
