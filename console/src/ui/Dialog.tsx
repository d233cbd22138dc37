import { X } from "lucide-react";
import { createContext, type ReactNode, use, useEffect, useId, useRef } from "react";
import { t } from "@/i18n";
import { createStore } from "@/lib/store";
import { IconButton } from "./Button";

const shown = createStore<{ id: number; content: ReactNode } | undefined>(undefined);
const DialogId = createContext(0);
let lastId = 0;

/** Shows a dialog in place of the current one. */
export const openDialog = (content: ReactNode) => shown.set({ id: ++lastId, content });

/** Returns a function that closes the enclosing dialog, unless another dialog has replaced it. */
export function useCloseDialog() {
  const id = use(DialogId);
  return () => {
    if (shown.get()?.id === id) shown.set(undefined);
  };
}

export function DialogHost() {
  const dialog = shown.useValue();
  useEffect(() => {
    const close = () => shown.set(undefined);
    addEventListener("popstate", close);
    return () => {
      removeEventListener("popstate", close);
      close();
    };
  }, []);
  return (
    dialog && (
      <DialogId key={dialog.id} value={dialog.id}>
        {dialog.content}
      </DialogId>
    )
  );
}

export function Dialog({ title, wide, children }: { title: string; wide?: boolean; children: ReactNode }) {
  const element = useRef<HTMLDialogElement>(null);
  const titleId = useId();
  const close = useCloseDialog();
  useEffect(() => {
    const opener = document.activeElement;
    element.current?.showModal();
    return () => {
      if (opener instanceof HTMLElement) opener.focus();
    };
  }, []);
  // The close button comes last, so that the browser puts the focus on the first field.
  return (
    <dialog ref={element} className={wide ? "wide" : undefined} aria-labelledby={titleId} onClose={close}>
      <h2 id={titleId}>{title}</h2>
      {children}
      <IconButton label={t.common.close} icon={X} run={close} />
    </dialog>
  );
}
