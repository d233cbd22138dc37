import { type ReactNode, useEffect, useState } from "react";
import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { hexDump, jsonTokens, parseJson, preview, toBytes, toText } from "@/lib/payload";
import { useUrl } from "@/lib/url";
import { CopyButton } from "@/ui/Copy";
import { Segmented } from "@/ui/controls";
import { Dialog, useCloseDialog } from "@/ui/Dialog";
import { Facts } from "@/ui/layout";
import { Notice } from "@/ui/states";
import { StoreInTableButton } from "../tasks/lazyDialogs";
import { DeadLetterFacts } from "./DeadLetter";
import { RecordConsumers } from "./RecordConsumers";

/** The fields that live, stored, queued and retained messages have in common. */
export interface Message extends Pick<Schema<"Message">, "subject" | "time_ms" | "key" | "value" | "content_type"> {
  headers?: Schema<"Header">[];
  properties?: Schema<"MessageProperties">;
  /** The position of a stored record. */
  stream?: string | null;
  partition?: number | null;
  offset?: number;
  /** The payload as JSON, if it conforms to a schema in the registry. */
  decoded?: string | null;
  /** The size of the whole payload in bytes, if `value` may be truncated. */
  size?: number;
}

const MAX_SHOWN_BYTES = 64 * 1024;

export function MessageDialog({ message }: { message: Message }) {
  const { subject, time_ms, stream, partition, offset, key, value, content_type, decoded } = message;
  const { headers = [], properties = {} } = message;
  const size = message.size ?? toBytes(value).length;
  // A link in the dialog leads to another page.
  const [url, close] = [useUrl(), useCloseDialog()];
  const [openedAt] = useState(url);
  useEffect(() => {
    if (url !== openedAt) close();
  });
  return (
    <Dialog title={subject ?? t.message.title} wide>
      <div className="dialog-body">
        <Facts
          facts={[
            [t.common.time, format.dateTime(time_ms)],
            [t.streams.partition, partition],
            [t.records.offset, offset],
            [t.common.size, format.bytes(size)],
            [t.message.key, key && whole(key)],
            [t.message.contentType, content_type],
            ...propertyFacts(properties),
          ]}
        />
        <DeadLetterFacts properties={properties} />
        {headers.length > 0 && (
          <div>
            <h3>{t.message.headers}</h3>
            <pre>{headers.map(({ name, value }) => `${name}: ${whole(value)}`).join("\n")}</pre>
          </div>
        )}
        {decoded && (
          <div>
            <h3>{t.schemas.decoded}</h3>
            <pre>
              <Json text={decoded} />
            </pre>
          </div>
        )}
        <PayloadView value={value} size={size}>
          {subject && <StoreInTableButton message={message} />}
        </PayloadView>
        {stream && partition != null && offset != null && <RecordConsumers {...{ stream, partition, offset }} />}
      </div>
    </Dialog>
  );
}

/** Returns a key or a header's value. Unlike a preview, it does not shorten text of the usual length. */
const whole = (content: Message["value"]) =>
  content && "text" in content ? content.text.slice(0, MAX_SHOWN_BYTES) : preview(content);

function propertyFacts(properties: Schema<"MessageProperties">): [label: string, value: ReactNode][] {
  const { message_id, correlation_id, expires_ms, guarantee, fields = {} } = properties;
  const text = t.message.properties;
  return [
    [text.messageId, message_id && whole(message_id)],
    [text.correlationId, correlation_id && whole(correlation_id)],
    [text.replyTo, properties.reply_to],
    [text.exchange, properties.exchange],
    [text.publishedSubject, properties.published_subject],
    [text.priority, properties.priority],
    [text.expires, expires_ms == null ? null : format.dateTime(expires_ms)],
    [text.guarantee, guarantee && text.guarantees[guarantee]],
    [text.retain, properties.retain ? t.common.yes : null],
    ...Object.entries(fields),
  ];
}

function PayloadView({ value, size, children }: { value: Message["value"]; size: number; children: ReactNode }) {
  const bytes = toBytes(value).subarray(0, MAX_SHOWN_BYTES);
  const text = new TextDecoder().decode(bytes);
  const isJson = parseJson(text) !== undefined;
  const isBinary = value != null && "base64" in value;
  const [view, setView] = useState<keyof typeof t.message.views>(isJson ? "json" : isBinary ? "hex" : "text");
  return (
    <div className="payload">
      <div className="inline wrap">
        <Segmented label={t.message.view} value={view} options={t.message.views} onChange={setView} />
        <CopyButton text={view === "hex" ? hexDump(bytes) : toText(value)} />
        <div className="toolbar-end">{children}</div>
      </div>
      {bytes.length < size && <Notice tone="warning">{t.message.truncated(format.bytes(bytes.length))}</Notice>}
      {view === "json" && !isJson && <Notice tone="warning">{t.message.notJson}</Notice>}
      <pre>{view === "hex" ? hexDump(bytes) : view === "json" && isJson ? <Json text={text} /> : text}</pre>
    </div>
  );
}

function Json({ text }: { text: string }) {
  return jsonTokens(text).map(({ position, kind, text }) => (
    <span key={position} className={`json-${kind}`}>
      {text}
    </span>
  ));
}
