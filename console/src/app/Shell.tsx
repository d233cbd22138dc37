import { useLoginStatus } from "@/api/session";
import { t } from "@/i18n";
import { useParam } from "@/lib/url";
import { DialogHost } from "@/ui/Dialog";
import { Link } from "@/ui/Link";
import { Notice } from "@/ui/states";
import { ToastHost } from "@/ui/Toast";
import { CurrentPage } from "./CurrentPage";
import { Sidebar } from "./Sidebar";
import { TopBar } from "./TopBar";

export function Shell() {
  const login = useLoginStatus();
  return (
    <div className="shell">
      <a className="skip-link" href="#content">
        {t.shell.skip}
      </a>
      <Sidebar />
      <TopBar />
      <main id="content" tabIndex={-1}>
        {login.error && (
          <Notice tone="bad">
            <strong>{t.states.unreachable.title}</strong> {t.shell.outdated} {t.states.unreachable.hint}
          </Notice>
        )}
        {login.data?.setup_required && (
          <Notice tone="accent" action={<Link to="/login">{t.login.setup.title}</Link>}>
            {t.shell.noUsers}
          </Notice>
        )}
        <CurrentPage key={useParam("tenant")} />
      </main>
      <DialogHost />
      <ToastHost />
    </div>
  );
}
