import { api, type Schema } from "@/api/client";
import { t } from "@/i18n";
import { BYTE_UNITS, format } from "@/lib/format";
import { Badges } from "@/ui/Badge";
import { type FormValues, NumberField } from "@/ui/Form";
import { confirmed, FormDialog, opens } from "@/ui/FormDialog";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { readTarget, Target, TargetFields } from "./target";

type Quota = Schema<"Quota">;
type Limit = keyof Schema<"QuotaLimits">;

const text = t.quotas;
const LABELS: Record<Limit, string> = text.limits;
const LIMITS = Object.keys(LABELS) as Limit[];
const isBytes = (limit: Limit) => limit.includes("bytes");

function describe({ limits }: Quota): string[] {
  return LIMITS.filter((limit) => limits[limit] != null).map(
    (limit) => `${LABELS[limit]}: ${(isBytes(limit) ? format.bytes : format.number)(limits[limit])}`,
  );
}

const columns: Column<Quota>[] = [
  { header: t.common.appliesTo, cell: ({ id }) => <Target id={id} kinds={text.kinds} /> },
  { header: text.limitsHeader, cell: (quota) => <Badges values={describe(quota)} />, layout: "wrap" },
];

function QuotaDialog({ quota }: { quota?: Quota }) {
  const save = (form: FormValues) =>
    api.put("/quotas/{id}", {
      path: { id: quota?.id ?? readTarget(form) },
      body: Object.fromEntries(LIMITS.map((limit) => [limit, form.number(limit)])),
    });
  return (
    <FormDialog title={quota ? t.common.editNamed(quota.id) : text.create} submit={save}>
      {!quota && <TargetFields kinds={text.kinds} />}
      <div className="field-grid">
        {LIMITS.map((limit) => (
          <NumberField
            key={limit}
            name={limit}
            label={LABELS[limit]}
            value={quota?.limits[limit]}
            units={isBytes(limit) ? BYTE_UNITS : undefined}
            placeholder={t.common.default}
          />
        ))}
      </div>
    </FormDialog>
  );
}

function actions(quota: Quota) {
  const { id } = quota;
  return [
    opens(<QuotaDialog quota={quota} />),
    confirmed({
      name: id,
      consequence: text.deleteConsequence,
      run: () => api.delete("/quotas/{id}", { path: { id } }),
    }),
  ];
}

export function Quotas() {
  return (
    <ResourceList
      path="/quotas"
      area="quotas"
      text={text}
      columns={columns}
      rowKey={({ id }) => id}
      actions={actions}
      create={{ label: text.create, dialog: <QuotaDialog /> }}
    />
  );
}
