// The hosts and the locations that connectors can use. Both lists are settings of the server.

import { useMutation } from "@tanstack/react-query";
import { ShieldCheck } from "lucide-react";
import { ApiError, api, type Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { ActionButton, Button } from "@/ui/Button";
import { Dialog } from "@/ui/Dialog";
import { type FormValues, TextArea } from "@/ui/Form";
import { FormDialog, opens } from "@/ui/FormDialog";
import { ErrorNotice, Loaded, Loading, Notice } from "@/ui/states";

const text = t.rules.allowList;
const HOSTS = "security.allowed_hosts";
const STORES = "security.allowed_stores";
const BOTH_LISTS = { query: { match: "security.allowed_*" } };

function entriesOf(settings: Schema<"ConfigKey">[], key: string): string[] {
  const value = settings.find((setting) => setting.key === key)?.value ?? "";
  return value
    .split(",")
    .map((entry) => entry.trim())
    .filter(Boolean);
}

function AllowListDialog() {
  const query = useGet("/config", BOTH_LISTS, { poll: false });
  if (!query.data || !query.isFetchedAfterMount) {
    return (
      <Dialog title={text.title}>
        <Loaded query={query}>{() => <Loading />}</Loaded>
      </Dialog>
    );
  }

  const linesOf = (key: string) => entriesOf(query.data.items, key).join("\n");
  const save = (form: FormValues) => {
    // An unchanged list must keep following the configuration file.
    const changed = [HOSTS, STORES].filter((key) => form.lines(key).join("\n") !== linesOf(key));
    const body = Object.fromEntries(changed.map((key) => [key, JSON.stringify(form.lines(key))]));
    return api.patch("/config", { body });
  };
  return (
    <FormDialog title={text.title} submit={save}>
      <p>{text.description}</p>
      <TextArea name={HOSTS} label={text.hosts} hint={text.hostsHint} defaultValue={linesOf(HOSTS)} rows={5} />
      <TextArea name={STORES} label={text.stores} hint={text.storesHint} defaultValue={linesOf(STORES)} />
    </FormDialog>
  );
}

export function AllowListButton() {
  const action = opens(<AllowListDialog />, text.title, ShieldCheck);
  return usePermissions().canAlter("config") && <ActionButton {...action} />;
}

async function allow({ key, entry }: Schema<"AllowListEntry">) {
  const { items } = await api.get("/config", BOTH_LISTS);
  const entries = new Set([...entriesOf(items, key), entry]);
  await api.patch("/config", { body: { [key]: JSON.stringify([...entries]) } });
}

/** Shows the error of a rule. If a host or a location is not allowed, an administrator can allow it here. */
export function RuleErrorNotice({ error, onAllowed }: { error: Error; onAllowed: () => void }) {
  const canAllow = usePermissions().canAlter("config");
  const change = useMutation({ mutationFn: allow, onSuccess: onAllowed });
  const missing = error instanceof ApiError ? error.missingEntry : undefined;
  if (!missing || !canAllow || change.error) return <ErrorNotice error={change.error ?? error} />;

  const button = (
    <Button icon={ShieldCheck} disabled={change.isPending} onClick={() => change.mutate(missing)}>
      {text.allow}
    </Button>
  );
  return (
    <Notice tone="warning" action={button}>
      {text.missing(missing.entry)}
    </Notice>
  );
}
