// Quotas and bans have ids of the form `KIND:NAME`, such as `user:ada`.

import { t } from "@/i18n";
import { Badge } from "@/ui/Badge";
import type { Options } from "@/ui/controls";
import { FieldRow, type FormValues, SelectField, TextField } from "@/ui/Form";

function split(id: string) {
  const [kind = "", ...name] = id.split(":");
  return { kind, name: name.join(":") };
}

export function Target({ id, kinds }: { id: string; kinds: Options }) {
  const { kind, name } = split(id);
  return (
    <span className="inline">
      <Badge>{kinds[kind] ?? kind}</Badge>
      <b>{name}</b>
    </span>
  );
}

export function TargetFields({ id = "", kinds }: { id?: string; kinds: Options }) {
  const { kind, name } = split(id);
  return (
    <FieldRow>
      <SelectField name="kind" label={t.common.appliesTo} options={kinds} defaultValue={kind} />
      <TextField name="name" label={t.common.name} defaultValue={name} required />
    </FieldRow>
  );
}

export const readTarget = (form: FormValues) => `${form.text("kind")}:${form.raw("name")}`;
