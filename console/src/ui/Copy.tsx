import { Check, Copy } from "lucide-react";
import { useState } from "react";
import { t } from "@/i18n";
import { IconButton } from "./Button";

async function writeClipboard(text: string) {
  if (isSecureContext) return navigator.clipboard.writeText(text);
  // Browsers offer the Clipboard API only over HTTPS and on localhost.
  const fill = (event: ClipboardEvent) => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", fill, { once: true });
  document.execCommand("copy");
}

export function CopyButton({ text, label = t.common.copy }: { text: string; label?: string }) {
  const [copied, setCopied] = useState(false);
  const copy = async () => {
    await writeClipboard(text);
    setCopied(true);
    setTimeout(() => setCopied(false), 1500);
  };
  return <IconButton label={copied ? t.common.copied : label} icon={copied ? Check : Copy} run={copy} />;
}

export function Snippet({ text }: { text: string }) {
  return (
    <div className="snippet">
      <code>{text}</code>
      <CopyButton text={text} />
    </div>
  );
}
