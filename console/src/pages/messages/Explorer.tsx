import { ArrowRight, Send } from "lucide-react";
import type { ReactNode } from "react";
import type { Schema } from "@/api/client";
import { useGet } from "@/api/queries";
import { t } from "@/i18n";
import { navigate, pageUrl, useChoiceParam, useParam } from "@/lib/url";
import { Badge } from "@/ui/Badge";
import { Button } from "@/ui/Button";
import { ParamTabs } from "@/ui/controls";
import { openDialog } from "@/ui/Dialog";
import { Form } from "@/ui/Form";
import { Card } from "@/ui/layout";
import { Loaded, Notice } from "@/ui/states";
import { CreateStreamDialog } from "../streams/dialogs";
import { StoreInTableButton } from "../tasks/lazyDialogs";
import { SilenceButton } from "../tasks/Silence";
import { GuidedStart, useStartedEmpty } from "./GuidedStart";
import { LiveTail } from "./LiveTail";
import { CommandList, ProtocolNames } from "./ProtocolNames";
import { PublishDialog } from "./PublishDialog";
import { Receivers } from "./Receivers";
import { SubjectHistory } from "./SubjectHistory";
import { count, SubjectTree } from "./SubjectTree";

/** Detects the wildcards of the MQTT spelling, and those of the NATS spelling, which has no slash. */
const isFilter = (name: string) =>
  /(^|\/)[+#](\/|$)/.test(name) || (!name.includes("/") && /(^|\.)[*>#](\.|$)/.test(name));

export function Explorer() {
  const selected = useParam("subject");
  const subject = selected || "#";
  if (useStartedEmpty() && !selected) return <GuidedStart />;
  return (
    <div className="explorer">
      <Card>
        <Form
          key={selected}
          className="toolbar joined"
          onSubmit={(form) => navigate(pageUrl("/messages", { subject: form.text("subject") }))}
        >
          <input
            name="subject"
            aria-label={t.explorer.open}
            placeholder={t.explorer.openHint}
            defaultValue={selected}
            autoComplete="off"
            spellCheck={false}
          />
          <Button type="submit" icon={ArrowRight} aria-label={t.common.open} />
        </Form>
        <SubjectTree selected={subject} />
      </Card>
      <Card key={subject}>
        {isFilter(subject) ? <FilterPanel filter={subject} /> : <SubjectPanel subject={subject} />}
      </Card>
    </div>
  );
}

function PanelHeader({ title, subject, children }: { title: string; subject?: string; children?: ReactNode }) {
  return (
    <header>
      <div className="inline wrap">
        <h2 className="mono">{title}</h2>
        {children}
      </div>
      <div className="inline wrap">
        <StoreInTableButton filter={title} />
        <SilenceButton topic={title} />
        <Button variant="primary" icon={Send} onClick={() => openDialog(<PublishDialog subject={subject} />)}>
          {t.publish.submit}
        </Button>
      </div>
    </header>
  );
}

function FilterPanel({ filter }: { filter: string }) {
  return (
    <>
      <PanelHeader title={filter}>
        <Badge>{filter === "#" ? t.explorer.allSubjects : t.common.filter}</Badge>
      </PanelHeader>
      <LiveTail filter={filter} />
    </>
  );
}

function SubjectPanel({ subject }: { subject: string }) {
  const detail = useGet("/subject", { query: { subject } });
  return <Loaded query={detail}>{(detail) => <SubjectTabs {...detail} />}</Loaded>;
}

function LiveOnlyNotice({ subject }: { subject: string }) {
  const store = (
    <Button onClick={() => openDialog(<CreateStreamDialog subject={subject} />)}>{t.liveOnly.store}</Button>
  );
  return (
    <Notice tone="accent" action={store}>
      <strong>{t.liveOnly.title}</strong> {t.liveOnly.hint}
    </Notice>
  );
}

function SubjectTabs(detail: Schema<"SubjectDetail">) {
  const { subject, names, records, records_exact, retained, partitions, stores_transient } = detail;
  const tab = useChoiceParam("tab", ["history", "live", "receivers", "commands"]);
  return (
    <>
      <PanelHeader title={subject} subject={subject}>
        <Badge>{t.explorer.stored(count(records, records_exact))}</Badge>
        {retained && <Badge tone="accent">{t.explorer.retained}</Badge>}
      </PanelHeader>
      <ProtocolNames names={names} />
      {records === 0 && !stores_transient && !subject.startsWith("$") && <LiveOnlyNotice subject={subject} />}
      <ParamTabs param="tab" value={tab} options={t.explorer.tabs} />
      {tab === "history" && <SubjectHistory {...{ subject, partitions, retained }} />}
      {tab === "live" && <LiveTail filter={subject} singleSubject />}
      {tab === "receivers" && <Receivers subject={subject} />}
      {tab === "commands" && <CommandList names={names} />}
    </>
  );
}
