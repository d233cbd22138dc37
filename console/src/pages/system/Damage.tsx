import { Eraser } from "lucide-react";
import { api, type Schema } from "@/api/client";
import { usePage } from "@/api/queries";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { Badge } from "@/ui/Badge";
import { ActionButton } from "@/ui/Button";
import { confirmed } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";

const text = t.damage;

function LostOffsets({ first_offset, last_offset, certain }: Schema<"Damage">) {
  if (first_offset == null) return NONE;
  return (
    <span className="inline">
      {text.range(format.number(first_offset), format.number(last_offset))}
      {certain === false && <Badge tone="warning">{text.upperBound}</Badge>}
    </span>
  );
}

const columns: Column<Schema<"Damage">>[] = [
  { header: text.file, cell: ({ file }) => <code>{file}</code> },
  { header: text.problem, cell: ({ reason }) => reason, layout: "wrap" },
  { header: text.owner, cell: ({ owner }) => owner ?? NONE, layout: "wrap" },
  { header: text.lostOffsets, cell: (damage) => <LostOffsets {...damage} /> },
  { header: text.detected, secondary: true, cell: ({ detected_ms }) => format.dateTime(detected_ms) },
];

const clear = confirmed({
  name: text.listName,
  label: text.clear,
  icon: Eraser,
  consequence: text.clearConsequence,
  done: text.cleared,
  run: () => api.delete("/storage/damage", {}),
});

export function Damage() {
  // The search does not restrict what is cleared, so the button depends on the whole list.
  const hasDamage = Boolean(usePage("/storage/damage", { limit: 1 }).data?.items.length);
  return (
    <ResourceList
      path="/storage/damage"
      area="storage"
      text={text}
      columns={columns}
      rowKey={({ number }) => number}
      tools={hasDamage && <ActionButton {...clear} />}
    />
  );
}
