// The text form of a pipeline or connector.

import { useMutation } from "@tanstack/react-query";
import { FlaskConical } from "lucide-react";
import { useState } from "react";
import { api, type Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { t } from "@/i18n";
import { ruleEditor as text } from "@/i18n/ruleEditor";
import { Button } from "@/ui/Button";
import { Dialog } from "@/ui/Dialog";
import { FieldRow, SelectField, TextField } from "@/ui/Form";
import { FormDialog } from "@/ui/FormDialog";
import { Loaded, Loading } from "@/ui/states";
import { type Column, Table } from "@/ui/Table";
import { RuleErrorNotice } from "../AllowList";
import { DefinitionEditor } from "../DefinitionEditor";
import type { RuleKind, Task } from "../ruleActions";
import { runTest, TestNotice } from "./ruleTest";
import { TEMPLATES } from "./templates";

type Output = Schema<"PipelineOutput"> & { index: number };

const columns: Column<Output>[] = [
  { header: t.common.subject, cell: ({ subject }) => <code>{subject}</code> },
  {
    header: t.message.payload,
    cell: ({ payload, error }) => (
      <>
        <code>{payload}</code>
        {error && <p className="cell-note reason">{error}</p>}
      </>
    ),
    layout: "wrap",
  },
];

interface RuleDialogProps {
  kind: RuleKind;
  /** The rule that is changed. */
  rule?: Task;
  /** The start of a new rule, in place of a template. */
  draft?: { name: string; definition: string };
}

/** Creates a pipeline or connector, or changes the one that is given. */
export function RuleDialog({ kind, rule, draft }: RuleDialogProps) {
  const templates = Object.entries(TEMPLATES[kind]) as [keyof typeof text.templates, string][];
  const [name, setName] = useState(rule?.name ?? draft?.name ?? "");
  // The name is not editable, so the form leaves its line out.
  const [definition, setDefinition] = useState(
    rule?.definition?.replace(/^name = .*\n/, "") ?? draft?.definition ?? templates[0]?.[1] ?? "",
  );

  const test = useMutation({ mutationFn: () => runTest(kind, name, definition) });
  const edit = (next: string) => {
    setDefinition(next);
    test.reset();
  };
  const save = () => {
    test.reset();
    return api.put(`/${kind}s/{name}`, { path: { name }, body: { definition, create_only: !rule } });
  };

  const testButton = (
    <Button icon={FlaskConical} disabled={test.isPending} onClick={() => test.mutate()}>
      {text.test.run}
    </Button>
  );
  return (
    <FormDialog
      title={rule ? t.common.editNamed(rule.name) : t.rules.create[kind]}
      submit={save}
      showError={(error, submitAgain) => <RuleErrorNotice error={error} onAllowed={submitAgain} />}
      tools={testButton}
      wide
    >
      {!rule && (
        <FieldRow>
          <TextField
            name="name"
            label={t.common.name}
            value={name}
            onChange={({ target }) => setName(target.value.trim())}
            required
          />
          {!draft && (
            <SelectField
              name="template"
              label={text.template}
              options={Object.fromEntries(templates.map(([id]) => [id, text.templates[id]]))}
              onChange={({ target }) => edit(templates[target.selectedIndex]?.[1] ?? "")}
            />
          )}
        </FieldRow>
      )}
      <DefinitionEditor
        kind={kind}
        label={t.rules.definition}
        hint={text.hints[kind]}
        value={definition}
        onChange={edit}
      />
      {test.error && <RuleErrorNotice error={test.error} onAllowed={() => test.mutate()} />}
      {test.data && <TestNotice result={test.data} />}
      {test.data && test.data.records.length > 0 && (
        <Table
          columns={columns}
          rows={test.data.records.map((record, index) => ({ ...record, index }))}
          rowKey={({ index }) => index}
        />
      )}
    </FormDialog>
  );
}

/** Loads the current definition, which a list does not have, and then shows the form. */
export function EditRuleDialog({ kind, name }: { kind: RuleKind; name: string }) {
  const query = useGet(`/${kind}s/{name}`, { path: { name } }, { poll: false });
  if (query.data && query.isFetchedAfterMount) return <RuleDialog kind={kind} rule={query.data} />;
  return (
    <Dialog title={t.common.editNamed(name)} wide>
      <Loaded query={query}>{() => <Loading />}</Loaded>
    </Dialog>
  );
}
