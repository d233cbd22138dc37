import { t } from "@/i18n";
import { NONE } from "@/lib/format";
import { TextArea } from "@/ui/Form";

export function GrantList({ grants }: { grants: string[] }) {
  if (grants.length === 0) return NONE;
  return (
    <ul className="grants">
      {[...new Set(grants)].map((grant) => {
        const [effect, ...rule] = grant.split(" ");
        return (
          <li key={grant}>
            <span data-effect={effect}>{effect}</span> {rule.join(" ")}
          </li>
        );
      })}
    </ul>
  );
}

export function GrantsField({ grants = [] }: { grants?: string[] }) {
  return (
    <TextArea
      name="grants"
      label={t.roles.grants}
      hint={t.roles.grantsHint}
      placeholder="allow publish,consume subject factory/**"
      rows={5}
      defaultValue={grants.join("\n")}
    />
  );
}
