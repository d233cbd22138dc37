import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { format, NONE } from "@/lib/format";
import { Link } from "@/ui/Link";
import { ResourceList } from "@/ui/ResourceList";
import type { Column } from "@/ui/Table";
import { CreateMailboxDialog, mailboxActions } from "./dialogs";

const text = t.mailboxes;

export function MailboxLink({ address }: { address: string }) {
  return (
    <Link to="/mailboxes" params={{ name: address }} className="name">
      {address}
    </Link>
  );
}

const columns: Column<Schema<"Mailbox">>[] = [
  { header: t.common.address, cell: ({ address }) => <MailboxLink address={address} /> },
  { header: text.owner, cell: ({ owner }) => format.user(owner) },
  { header: text.about, secondary: true, cell: ({ description }) => description || NONE, layout: "wrap" },
  { header: text.messages, cell: ({ messages }) => format.number(messages), layout: "number" },
  { header: t.common.size, cell: ({ bytes }) => format.bytes(bytes), layout: "number" },
  { header: t.common.expires, secondary: true, cell: ({ expires_ms }) => format.expiry(expires_ms) },
];

export function Mailboxes() {
  return (
    <ResourceList
      path="/mailboxes"
      text={text}
      columns={columns}
      rowKey={({ address }) => address}
      actions={mailboxActions}
      create={{ label: text.create, dialog: <CreateMailboxDialog /> }}
    />
  );
}
