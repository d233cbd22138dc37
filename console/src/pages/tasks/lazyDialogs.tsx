// The dialogs that create and change rules. The browser loads their code when the first one opens.

import { Table2 } from "lucide-react";
import { type ComponentType, lazy, Suspense } from "react";
import { usePermissions } from "@/api/session";
import { ErrorBoundary } from "@/app/ErrorBoundary";
import { t } from "@/i18n";
import { ActionButton } from "@/ui/Button";
import { Dialog } from "@/ui/Dialog";
import { opens } from "@/ui/FormDialog";
import { Loading } from "@/ui/states";
import type { Message } from "../messages/MessageDialog";

type Dialogs = typeof import("./editor/dialogs");

function lazyDialog<Props extends object>(select: (dialogs: Dialogs) => ComponentType<Props>) {
  const Loaded = lazy(async () => ({ default: select(await import("./editor/dialogs")) }));
  const loading = (
    <Dialog title={t.states.loading}>
      <Loading />
    </Dialog>
  );
  // The file is missing if the server has been upgraded since the page was loaded.
  return (props: Props) => (
    <ErrorBoundary frame={(error) => <Dialog title={t.states.failed.title}>{error}</Dialog>}>
      <Suspense fallback={loading}>
        <Loaded {...props} />
      </Suspense>
    </ErrorBoundary>
  );
}

export const RuleDialog = lazyDialog((dialogs) => dialogs.RuleDialog);
export const EditRuleDialog = lazyDialog((dialogs) => dialogs.EditRuleDialog);
const TableDialog = lazyDialog((dialogs) => dialogs.TableDialog);

/** Opens the form that stores a topic in a table. Without `message`, the user first chooses one that matches `filter`. */
export function StoreInTableButton(start: { message?: Message; filter?: string }) {
  const action = opens(<TableDialog {...start} />, t.rules.storeInTable, Table2);
  return usePermissions().canAlter("connector-definitions") && <ActionButton {...action} />;
}
