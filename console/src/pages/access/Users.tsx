import { Dices, KeyRound } from "lucide-react";
import { useRef } from "react";
import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { Badge, Badges } from "@/ui/Badge";
import { Snippet } from "@/ui/Copy";
import { Dialog, openDialog } from "@/ui/Dialog";
import { CheckboxField, FieldRow, type FormValues, TextField } from "@/ui/Form";
import { confirmed, FormDialog, opens } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import { Notice } from "@/ui/states";
import type { Column } from "@/ui/Table";
import { accessKeyActions } from "./AccessKeys";
import { ensureAbsent, useNewName } from "./create";
import { GrantList, GrantsField } from "./grants";
import { RolesField } from "./Roles";

type User = Schema<"User">;
const text = t.users;

const columns: Column<User>[] = [
  { header: t.common.name, cell: ({ name }) => <b>{name}</b> },
  {
    header: t.common.state,
    cell: ({ enabled }) => (enabled ? <Badge tone="good">{text.enabled}</Badge> : <Badge>{text.disabled}</Badge>),
  },
  { header: t.roles.title, cell: ({ roles }) => <Badges values={roles} /> },
  { header: t.roles.grants, cell: ({ grants }) => <GrantList grants={grants} />, layout: "wrap" },
  { header: t.accessKeys.title, cell: ({ access_keys = [] }) => <Badges values={access_keys} /> },
  { header: t.tenants.tenant, cell: ({ tenant }) => tenant || <span className="muted">{t.common.default}</span> },
];

const setPassword = (name: string, form: FormValues) =>
  api.put("/users/{name}/password", { path: { name }, body: { password: form.raw("password") } });

function UserDialog({ user }: { user?: User }) {
  // If the server rejects the password of a new user, the next submit must be able to replace that user.
  const created = useRef(user?.name);
  const newName = useNewName();
  const save = async (form: FormValues) => {
    const name = user?.name ?? newName.complete(form.text("name"));
    if (name !== created.current) await ensureAbsent(name, api.get("/users/{name}", { path: { name } }));
    const body = {
      roles: form.all("roles"),
      grants: form.all("grants"),
      enabled: form.flag("enabled"),
      tenant: form.text("tenant"),
    };
    await api.put("/users/{name}", { path: { name }, body });
    created.current = name;
    if (form.raw("password")) await setPassword(name, form);
  };
  return (
    <FormDialog title={user ? t.common.editNamed(user.name) : text.create} submit={save}>
      {!user && (
        <FieldRow>
          <TextField name="name" label={text.name} hint={newName.hint} required />
          <TextField name="password" label={text.password} type="password" autoComplete="new-password" />
        </FieldRow>
      )}
      <RolesField selected={user?.roles} />
      <GrantsField grants={user?.grants} />
      {!newName.suffix && (
        <TextField name="tenant" label={t.tenants.tenant} placeholder={t.tenants.default} defaultValue={user?.tenant} />
      )}
      <CheckboxField name="enabled" label={text.enabled} defaultChecked={user?.enabled ?? true} />
    </FormDialog>
  );
}

function PasswordDialog({ name }: { name: string }) {
  return (
    <FormDialog title={text.passwordOf(name)} submit={(form) => setPassword(name, form)}>
      <TextField
        name="password"
        label={text.newPassword}
        hint={text.passwordHint}
        type="password"
        autoComplete="new-password"
        required
      />
    </FormDialog>
  );
}

function SecretDialog({ name }: { name: string }) {
  const generate = async () => {
    const { secret } = await api.post("/users/{name}/secret", { path: { name } });
    openDialog(
      <Dialog title={text.newPassword}>
        <div className="dialog-body">
          <Notice tone="warning">{text.copySecret}</Notice>
          <Snippet text={secret} />
        </div>
      </Dialog>,
    );
  };
  return (
    <FormDialog title={text.generateSecret} submit={generate} submitLabel={t.common.create} done={null}>
      <p>{text.secretPurpose(name)}</p>
    </FormDialog>
  );
}

function actions(user: User) {
  const { name } = user;
  return [
    opens(<UserDialog user={user} />),
    opens(<PasswordDialog name={name} />, text.setPassword, KeyRound),
    opens(<SecretDialog name={name} />, text.generateSecret, Dices),
    ...accessKeyActions(user),
    confirmed({
      name,
      consequence: text.deleteConsequence,
      run: () => api.delete("/users/{name}", { path: { name } }),
    }),
  ];
}

export function Users() {
  return (
    <ResourceList
      path="/users"
      area="users"
      text={text}
      columns={columns}
      rowKey={({ name }) => name}
      actions={actions}
      create={{ label: text.create, dialog: <UserDialog /> }}
    />
  );
}
