import { api, type Schema } from "@/api/client";
import { usePage } from "@/api/queries";
import { t } from "@/i18n";
import { Badge } from "@/ui/Badge";
import { CheckboxGroup, type FormValues, TextField } from "@/ui/Form";
import { confirmed, FormDialog, opens } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { ensureAbsent, useNewName } from "./create";
import { GrantList, GrantsField } from "./grants";

type Role = Schema<"Role">;
const text = t.roles;

const columns: Column<Role>[] = [
  {
    header: t.common.name,
    cell: ({ name }) => (
      <span className="inline">
        <b>{name}</b>
        {(name === "admin" || name === "anonymous") && <Badge>{t.common.builtIn}</Badge>}
      </span>
    ),
  },
  { header: text.grants, cell: ({ grants }) => <GrantList grants={grants} />, layout: "wrap" },
];

export function RolesField({ selected = [] }: { selected?: string[] }) {
  const known = usePage("/roles", { limit: 1000 }).data?.items.map(({ name }) => name) ?? [];
  return (
    <CheckboxGroup name="roles" label={text.title} values={[...new Set([...known, ...selected])]} selected={selected} />
  );
}

function RoleDialog({ role }: { role?: Role }) {
  const newName = useNewName();
  const save = async (form: FormValues) => {
    const name = role?.name ?? newName.complete(form.text("name"));
    if (!role) await ensureAbsent(name, api.get("/roles/{name}", { path: { name } }));
    await api.put("/roles/{name}", { path: { name }, body: { grants: form.all("grants") } });
  };
  return (
    <FormDialog title={role ? t.common.editNamed(role.name) : text.create} submit={save}>
      {!role && <TextField name="name" label={t.common.name} hint={newName.hint} required />}
      <GrantsField grants={role?.grants} />
    </FormDialog>
  );
}

function actions(role: Role) {
  const { name } = role;
  if (name === "admin") return [];
  const consequence = name === "anonymous" ? text.restoreConsequence : text.deleteConsequence;
  return [
    opens(<RoleDialog role={role} />),
    confirmed({ name, consequence, run: () => api.delete("/roles/{name}", { path: { name } }) }),
  ];
}

export function Roles() {
  const { suffix } = useNewName();
  return (
    <ResourceList
      path="/roles"
      area="roles"
      text={text}
      columns={columns}
      rowKey={({ name }) => name}
      actions={(role) => (role.name.endsWith(suffix) ? actions(role) : [])}
      create={{ label: text.create, dialog: <RoleDialog /> }}
    />
  );
}
