import { Cable, MessagesSquare } from "lucide-react";
import { type KeyboardEvent, useState } from "react";
import { toGlob, useGet } from "@/api/queries";
import { usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { navigate, pageUrl } from "@/lib/url";
import { useDebounced } from "@/lib/useDebounced";
import { SearchBox } from "@/ui/controls";
import { Dialog, useCloseDialog } from "@/ui/Dialog";
import { Form } from "@/ui/Form";
import { useVisibleSections } from "./routes";

/** Moves the focus through the search box and the results with the arrow keys. */
function moveFocus(event: KeyboardEvent<HTMLElement>) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step) return;
  event.preventDefault();
  const controls = [...event.currentTarget.querySelectorAll<HTMLElement>("input, button")];
  controls[controls.indexOf(event.target as HTMLElement) + step]?.focus();
}

/** Returns the first devices whose names contain a text. One with exactly that name comes first. */
function useDeviceNames(search: string) {
  const name = useDebounced(search);
  const options = { enabled: usePermissions().canDescribe("connections") && name !== "", poll: false };
  const exact = useGet("/clients/{name}", { path: { name } }, options).data;
  const similar = useGet("/clients", { query: { match: toGlob(name), limit: 5 } }, options).data?.items ?? [];
  if (name !== search) return [];
  return [...new Set([...(exact ? [exact] : []), ...similar].map((device) => device.name))];
}

export function CommandPalette() {
  const [search, setSearch] = useState("");
  const close = useCloseDialog();
  const results = useVisibleSections()
    .flatMap(({ icon, routes }) => routes.map(({ path, text }) => ({ icon, title: text.title, url: pageUrl(path) })))
    .filter(({ title }) => title.toLowerCase().includes(search.toLowerCase()));
  for (const name of useDeviceNames(search)) {
    results.push({ icon: Cable, title: t.devices.open(name), url: pageUrl("/clients", { name }) });
  }
  if (search) {
    results.push({
      icon: MessagesSquare,
      title: t.palette.subject(search),
      url: pageUrl("/messages", { subject: search }),
    });
  }
  const open = (url?: string) => {
    if (url) navigate(url);
    close();
  };
  return (
    <Dialog title={t.palette.title}>
      <Form className="palette" onSubmit={() => open(results[0]?.url)} onKeyDown={moveFocus}>
        <SearchBox label={t.palette.search} value={search} onChange={setSearch} />
        <div>
          {results.map((result) => (
            <button key={result.url} type="button" onClick={() => open(result.url)}>
              <result.icon />
              {result.title}
            </button>
          ))}
        </div>
      </Form>
    </Dialog>
  );
}
