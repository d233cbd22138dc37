import { Send } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { setParams } from "@/lib/url";
import type { Action } from "@/ui/Button";
import { CheckboxField, ExpiryField, type FormValues, SelectField, TextArea, TextField } from "@/ui/Form";
import { confirmed, FormDialog, opens } from "@/ui/FormDialog";

const text = t.mailboxes;

export function CreateMailboxDialog() {
  const create = (form: FormValues) =>
    api.post("/mailboxes", {
      body: {
        name: form.text("address") || undefined,
        description: form.text("description"),
        ttl_ms: form.number("ttl") ?? 0,
        public: form.flag("public"),
      },
    });
  return (
    <FormDialog title={text.create} submit={create} submitLabel={t.common.create}>
      <TextField name="address" label={t.common.address} hint={text.addressHint} />
      <TextField name="description" label={t.common.description} placeholder={t.common.optional} />
      <ExpiryField name="ttl" />
      <CheckboxField name="public" label={text.publicHint} />
    </FormDialog>
  );
}

function SendDialog({ address }: { address: string }) {
  const send = (form: FormValues) =>
    api.post("/mailboxes/{address}/messages", {
      path: { address },
      body: { value: { text: form.raw("payload") }, priority: form.choice("priority", text.priorities) },
    });
  return (
    <FormDialog title={text.sendTo(address)} submit={send} submitLabel={text.send} done={text.sent}>
      <TextArea name="payload" label={t.message.payload} />
      <SelectField name="priority" label={text.priority} options={text.priorities} />
    </FormDialog>
  );
}

export function mailboxActions({ address }: Schema<"Mailbox">): Action[] {
  return [
    opens(<SendDialog address={address} />, text.send, Send),
    confirmed({
      name: address,
      consequence: text.deleteConsequence,
      run: () => api.delete("/mailboxes/{address}", { path: { address } }).then(() => setParams({ name: null })),
    }),
  ];
}
