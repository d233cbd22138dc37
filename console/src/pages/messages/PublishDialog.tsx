import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { CheckboxField, FieldRow, type FormValues, SelectField, TextArea, TextField } from "@/ui/Form";
import { FormDialog } from "@/ui/FormDialog";

function toHeader(line: string): Schema<"Header"> {
  const [name = "", ...value] = line.split(":");
  return { name: name.trim(), value: { text: value.join(":").trim() } };
}

interface Props {
  subject?: string;
  /** Publishes directly to this queue instead of a subject. */
  queue?: string;
  retain?: boolean;
  value?: Schema<"Content"> | null;
}

export function PublishDialog({ subject, queue, retain, value }: Props) {
  const text = t.publish;
  const publish = (form: FormValues) =>
    api.post("/messages", {
      body: {
        ...(queue ? { queue } : { subject: form.text("subject"), retain: form.flag("retain") }),
        value:
          form.choice("encoding", text.encodings) === "base64"
            ? { base64: form.text("payload") }
            : { text: form.raw("payload") },
        key: form.text("key") ? { text: form.text("key") } : null,
        content_type: form.text("contentType") || null,
        headers: form.lines("headers").map(toHeader),
      },
    });
  const [encoding, payload] = Object.entries(value ?? {})[0] ?? [];
  return (
    <FormDialog
      title={queue ? text.toQueue(queue) : text.title}
      submit={publish}
      submitLabel={text.submit}
      done={text.done}
    >
      {!queue && (
        <TextField
          name="subject"
          label={t.common.subject}
          defaultValue={subject}
          placeholder="factory/line1/temp"
          required
        />
      )}
      <TextArea
        name="payload"
        label={t.message.payload}
        rows={5}
        defaultValue={payload}
        placeholder='{"celsius": 21.5}'
      />
      <FieldRow>
        <SelectField name="encoding" label={text.encoding} options={text.encodings} defaultValue={encoding} />
        <TextField name="key" label={t.message.key} />
        <TextField name="contentType" label={t.message.contentType} />
      </FieldRow>
      <TextArea name="headers" label={t.message.headers} hint={text.headersHint} rows={2} />
      {!queue && <CheckboxField name="retain" label={text.retain} defaultChecked={retain} />}
    </FormDialog>
  );
}
