import { CircleCheck } from "lucide-react";
import { createStore } from "@/lib/store";

const VISIBLE_MS = 4000;
const message = createStore("");
let timer: number | undefined;

/** Confirms a finished action for a few seconds. */
export function toast(text: string) {
  message.set(text);
  clearTimeout(timer);
  timer = window.setTimeout(() => message.set(""), VISIBLE_MS);
}

export function ToastHost() {
  const text = message.useValue();
  return (
    <div aria-live="polite">
      {text && (
        <div className="toast">
          <CircleCheck />
          {text}
        </div>
      )}
    </div>
  );
}
