import { Trash2 } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { ActionButton } from "@/ui/Button";
import { confirmed, opens } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import { DeleteRetainedDialog } from "./DeleteRetainedDialog";
import { columns } from "./MessageTable";
import { PublishDialog } from "./PublishDialog";

function actions({ subject, value }: Schema<"Message">) {
  return [
    opens(<PublishDialog subject={subject ?? ""} value={value} retain />),
    confirmed({
      name: subject ?? "",
      consequence: t.retained.deleteConsequence,
      // An empty payload deletes the retained message [MQTT-3.3.1-6].
      run: () => api.post("/messages", { body: { subject, retain: true, transient: true, value: { text: "" } } }),
    }),
  ];
}

export function Retained() {
  return (
    <ResourceList
      path="/retained"
      text={t.retained}
      columns={[columns.subject, columns.payload, columns.time]}
      rowKey={({ subject }) => subject ?? ""}
      actions={actions}
      tools={<ActionButton {...opens(<DeleteRetainedDialog />, t.retainedDeletion.title, Trash2)} />}
      create={{ label: t.retained.create, dialog: <PublishDialog retain /> }}
    />
  );
}
