import { useMutation } from "@tanstack/react-query";
import { Pause, Pencil, Play, Trash2 } from "lucide-react";
import type { ReactNode } from "react";
import { t } from "@/i18n";
import { type Action, Button } from "./Button";
import { Dialog, openDialog, useCloseDialog } from "./Dialog";
import { Form, type FormValues } from "./Form";
import { ErrorNotice } from "./states";
import { toast } from "./Toast";

interface FormDialogProps {
  title: string;
  submit: (form: FormValues) => Promise<unknown>;
  submitLabel?: string;
  /** The confirmation after a success; `null` if `submit` reports the result itself. */
  done?: string | null;
  danger?: boolean;
  wide?: boolean;
  /** Further buttons of the form. */
  tools?: ReactNode;
  /** Shows the error of `submit` in place of the usual notice. */
  showError?: (error: Error, submitAgain: () => void) => ReactNode;
  children: ReactNode;
}

/** A form that closes when `submit` succeeds, and shows the server's error when it fails. */
export function FormDialog({
  title,
  submit,
  submitLabel = t.common.save,
  done = t.common.saved,
  danger,
  wide,
  tools,
  showError = (error) => <ErrorNotice error={error} />,
  children,
}: FormDialogProps) {
  const close = useCloseDialog();
  const { mutate, error, isPending, variables } = useMutation({
    mutationFn: submit,
    onSuccess: () => {
      close();
      if (done) toast(done);
    },
  });
  return (
    <Dialog title={title} wide={wide}>
      <Form onSubmit={mutate}>
        <div className="dialog-body">{children}</div>
        <footer>
          {error && showError(error, () => mutate(variables))}
          <Button onClick={close}>{t.common.cancel}</Button>
          {tools}
          <Button type="submit" variant={danger ? "danger" : "primary"} disabled={isPending}>
            {submitLabel}
          </Button>
        </footer>
      </Form>
    </Dialog>
  );
}

interface Confirmation extends Partial<Pick<Action, "label" | "icon" | "danger">> {
  /** The name of the affected object. */
  name: string;
  consequence: string;
  done?: string;
  run: () => Promise<unknown>;
}

export const PAUSE = { label: t.common.pause, icon: Pause, done: t.common.paused, danger: false };
export const RESUME = { label: t.common.resume, icon: Play, done: t.common.resumed, danger: false };

/** Returns an action that asks first. By default, it is a deletion. */
export function confirmed({
  label = t.common.delete,
  icon = Trash2,
  done = t.common.deleted,
  danger = true,
  name,
  consequence,
  run,
}: Confirmation): Action {
  const dialog = (
    <FormDialog title={t.common.confirm(label, name)} submit={run} submitLabel={label} done={done} danger={danger}>
      <p>{consequence}</p>
    </FormDialog>
  );
  return { label, icon, danger, run: () => openDialog(dialog) };
}

/** Returns an action that opens a dialog. By default, it is an edit. */
export function opens(dialog: ReactNode, label = t.common.edit, icon = Pencil): Action {
  return { label, icon, run: () => openDialog(dialog) };
}
