import { useQuery } from "@tanstack/react-query";
import { ShieldQuestion } from "lucide-react";
import { useState } from "react";
import { api } from "@/api/client";
import { t } from "@/i18n";
import { setParams, useChoiceParam, useParam } from "@/lib/url";
import { Button } from "@/ui/Button";
import { optionsOf } from "@/ui/controls";
import { FieldRow, Form, type FormValues, SelectField, TextField } from "@/ui/Form";
import { Card } from "@/ui/layout";
import { EmptyState, Loaded, Notice } from "@/ui/states";
import { ACTIONS } from "./grants";

const text = t.tester;

const FIELDS = ["user", "client", "kind", "action", "name"];

export function PermissionTester() {
  const check = {
    user: useParam("user"),
    client: useParam("client"),
    kind: useChoiceParam("kind", ["subject", ...Object.keys(ACTIONS)]),
    action: useParam("action"),
    name: useParam("name"),
  };
  const [kind, setKind] = useState(check.kind);
  const result = useQuery({
    queryKey: ["access-check", check],
    queryFn: () => api.post("/access-checks", { body: check }),
    enabled: check.name !== "",
    refetchInterval: false,
  });
  const submit = (form: FormValues) => {
    const unchanged = Object.entries(check).every(([field, value]) => form.text(field) === value);
    if (unchanged) void result.refetch();
    else setParams(Object.fromEntries(FIELDS.map((field) => [field, form.text(field)])));
  };
  return (
    <Card>
      <Form className="card-body" onSubmit={submit}>
        <FieldRow>
          <TextField name="user" label={t.common.user} placeholder={t.common.anonymous} defaultValue={check.user} />
          <TextField
            name="client"
            label={t.common.client}
            placeholder={t.common.optional}
            defaultValue={check.client}
          />
        </FieldRow>
        <FieldRow>
          <SelectField
            name="kind"
            label={text.kind}
            options={optionsOf(Object.keys(ACTIONS))}
            value={kind}
            onChange={(event) => setKind(event.target.value)}
          />
          <SelectField
            name="action"
            label={text.action}
            options={optionsOf(ACTIONS[kind] ?? [])}
            defaultValue={check.action}
          />
          <TextField
            name="name"
            label={text.resource}
            placeholder="factory/line1/temp"
            defaultValue={check.name}
            required
          />
          <Button type="submit" variant="primary">
            {text.check}
          </Button>
        </FieldRow>
        {check.name === "" ? (
          <EmptyState icon={ShieldQuestion} {...text.empty} />
        ) : (
          <Loaded query={result}>
            {({ verdict, reason }) => (
              <Notice tone={verdict === "allowed" ? "good" : "bad"}>
                <strong>{text.verdicts[verdict]}</strong> <code>{reason}</code>
              </Notice>
            )}
          </Loaded>
        )}
      </Form>
    </Card>
  );
}
