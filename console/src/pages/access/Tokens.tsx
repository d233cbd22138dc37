import { use } from "react";
import { api, type Schema } from "@/api/client";
import { IdentityContext } from "@/api/session";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { Badges } from "@/ui/Badge";
import { Snippet } from "@/ui/Copy";
import { Dialog, openDialog } from "@/ui/Dialog";
import { CheckboxGroup, ExpiryField, type FormValues, TextField } from "@/ui/Form";
import { confirmed, FormDialog } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import { Notice } from "@/ui/states";
import type { Column } from "@/ui/Table";

const text = t.tokens;

const columns: Column<Schema<"Token">>[] = [
  { header: t.common.name, cell: ({ name }) => <b>{name}</b> },
  { header: t.common.user, cell: ({ user }) => user },
  {
    header: t.roles.title,
    cell: ({ roles }) => (roles ? <Badges values={roles} /> : <span className="muted">{text.allPermissions}</span>),
  },
  { header: t.common.expires, cell: ({ expires_ms }) => format.expiry(expires_ms) },
];

function SecretDialog({ secret }: { secret: string }) {
  return (
    <Dialog title={text.created}>
      <div className="dialog-body">
        <Notice tone="warning">{text.copyNow}</Notice>
        <Snippet text={secret} />
      </div>
    </Dialog>
  );
}

function TokenDialog() {
  const ownRoles = use(IdentityContext)?.roles ?? [];
  const create = async (form: FormValues) => {
    const roles = form.all("roles");
    const body = {
      name: form.text("name"),
      expires_in: form.seconds("expiry"),
      roles: roles.length > 0 ? roles : null,
    };
    const { token } = await api.post("/tokens", { body });
    openDialog(<SecretDialog secret={token} />);
  };
  return (
    <FormDialog title={text.create} submit={create} submitLabel={t.common.create} done={null}>
      <TextField name="name" label={t.common.name} required />
      <ExpiryField name="expiry" />
      {ownRoles.length > 0 && <CheckboxGroup name="roles" label={text.restrict} values={ownRoles} />}
    </FormDialog>
  );
}

function actions({ id, name }: Schema<"Token">) {
  return [
    confirmed({ name, consequence: text.deleteConsequence, run: () => api.delete("/tokens/{id}", { path: { id } }) }),
  ];
}

export function Tokens() {
  return (
    <ResourceList
      path="/tokens"
      text={text}
      columns={columns}
      rowKey={({ id }) => id}
      actions={actions}
      create={{ label: text.create, dialog: <TokenDialog /> }}
    />
  );
}
