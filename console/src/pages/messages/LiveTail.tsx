import { Eraser, Pause, Play, Radio } from "lucide-react";
import { useState } from "react";
import { hasCode } from "@/api/client";
import { MAX_TAIL_MESSAGES, useTail } from "@/api/useTail";
import { t } from "@/i18n";
import { format } from "@/lib/format";
import { setParams, useChoiceParam } from "@/lib/url";
import { Badge } from "@/ui/Badge";
import { Button } from "@/ui/Button";
import { optionsOf, Select } from "@/ui/controls";
import { Toolbar } from "@/ui/layout";
import { EmptyState, ErrorState } from "@/ui/states";
import { columns, MessageTable } from "./MessageTable";
import { Plot } from "./Plot";

const RATES = ["50", "1", "10", "200", "1000"] as const;

export function LiveTail({ filter, singleSubject }: { filter: string; singleSubject?: boolean }) {
  const [paused, setPaused] = useState(false);
  const rate = useChoiceParam("rate", RATES);
  const { status, messages, skipped, error, clear } = useTail(filter, { rate: Number(rate), paused });
  if (filter === "#" && hasCode(error, "permission_denied")) return <EmptyState {...t.tail.restricted} />;
  if (error && !hasCode(error, "unreachable")) return <ErrorState error={error} />;

  const controls = (
    <>
      <Select
        label={t.tail.rate}
        value={rate}
        options={optionsOf(RATES, t.tail.upTo)}
        onChange={(rate) => setParams({ rate })}
      />
      <Button icon={paused ? Play : Pause} onClick={() => setPaused(!paused)}>
        {paused ? t.tail.resume : t.tail.pause}
      </Button>
      <Button icon={Eraser} onClick={clear}>
        {t.tail.clear}
      </Button>
    </>
  );
  return (
    <>
      <Toolbar end={controls}>
        <Badge tone={status === "live" ? "good" : "neutral"}>{t.tail.status[paused ? "paused" : status]}</Badge>
        {messages.length === MAX_TAIL_MESSAGES && <span className="muted">{t.tail.latest(MAX_TAIL_MESSAGES)}</span>}
        {skipped > 0 && <Badge tone="warning">{t.tail.skipped(format.number(skipped))}</Badge>}
      </Toolbar>
      {singleSubject && <Plot messages={messages} />}
      {messages.length === 0 ? (
        <EmptyState icon={Radio} {...t.tail.empty} />
      ) : (
        <MessageTable
          messages={messages}
          columns={singleSubject ? [columns.time, columns.payload] : [columns.time, columns.subject, columns.payload]}
        />
      )}
    </>
  );
}
