import { MessagesSquare } from "lucide-react";
import { type KeyboardEvent, useState } from "react";
import { t } from "@/i18n";
import { navigate, pageUrl } from "@/lib/url";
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

export function CommandPalette() {
  const [search, setSearch] = useState("");
  const close = useCloseDialog();
  const results = useVisibleSections()
    .flatMap(({ icon, routes }) => routes.map(({ path, text }) => ({ icon, title: text.title, url: pageUrl(path) })))
    .filter(({ title }) => title.toLowerCase().includes(search.toLowerCase()));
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
