import { useMutation } from "@tanstack/react-query";
import { CircleUserRound, LogOut, Menu, Search } from "lucide-react";
import { useEffect } from "react";
import { usePage } from "@/api/queries";
import { logOut, useLoginStatus, usePermissions } from "@/api/session";
import { t } from "@/i18n";
import { currentUrl, navigate, pageUrl, useParam } from "@/lib/url";
import { Button, IconButton } from "@/ui/Button";
import { optionsOf, Select } from "@/ui/controls";
import { openDialog } from "@/ui/Dialog";
import { Link } from "@/ui/Link";
import { ErrorNotice } from "@/ui/states";
import { CommandPalette } from "./CommandPalette";
import { Preferences } from "./Preferences";
import { MenuDialog } from "./Sidebar";

export function TopBar() {
  return (
    <header className="top-bar">
      <Button className="button secondary menu-button" icon={Menu} onClick={() => openDialog(<MenuDialog />)}>
        {t.shell.menu}
      </Button>
      <PaletteButton />
      <TenantSelect />
      <Preferences />
      <Account />
    </header>
  );
}

const openPalette = () => openDialog(<CommandPalette />);

function PaletteButton() {
  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      if (event.key !== "k" || !(event.ctrlKey || event.metaKey)) return;
      event.preventDefault();
      openPalette();
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);
  return (
    <button type="button" className="palette-button" title={t.palette.title} onClick={openPalette}>
      <Search />
      <span>{t.palette.title}</span>
      <kbd>Ctrl K</kbd>
    </button>
  );
}

function TenantSelect() {
  const tenant = useParam("tenant");
  const { canDescribe, ownTenant } = usePermissions();
  const enabled = canDescribe("tenants");
  const names = usePage("/tenants", {}, { enabled }).data?.items.map(({ name }) => name) ?? [];
  if (ownTenant && !tenant) return <b title={t.tenants.tenant}>{ownTenant}</b>;
  if (names.length === 0 && !tenant) return null;
  return (
    <Select
      label={t.tenants.current}
      value={tenant}
      options={{ ...optionsOf([tenant, ...names]), "": t.tenants.default }}
      onChange={(tenant) => navigate(pageUrl(currentUrl().pathname, { tenant }))}
    />
  );
}

function Account() {
  const session = useLoginStatus().data?.session;
  const { mutate, error } = useMutation({ mutationFn: logOut });
  if (!session)
    return (
      <Link to="/login" className="button secondary">
        {t.login.existing.submit}
      </Link>
    );
  return (
    <>
      <ErrorNotice error={error} />
      <span className="account">
        <CircleUserRound />
        {session.user}
      </span>
      <IconButton label={t.shell.logOut} icon={LogOut} run={() => mutate()} />
    </>
  );
}
