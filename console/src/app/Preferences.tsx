import { Languages, Moon, Sun } from "lucide-react";
import { t, toggleLanguage } from "@/i18n";
import { toggleTheme, useTheme } from "@/lib/theme";
import { IconButton } from "@/ui/Button";

export function Preferences() {
  const dark = useTheme() === "dark";
  return (
    <>
      <IconButton label={t.shell.otherLanguage} icon={Languages} run={toggleLanguage} />
      <IconButton label={dark ? t.shell.lightTheme : t.shell.darkTheme} icon={dark ? Sun : Moon} run={toggleTheme} />
    </>
  );
}
