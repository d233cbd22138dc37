// The position in a log. The URL holds at most one of `offset`, `time` and `before`; none means the newest records.

import { ChevronLeft, ChevronRight } from "lucide-react";
import { t } from "@/i18n";
import { toLocalInput } from "@/lib/format";
import { setParams, useNumberParam } from "@/lib/url";
import { Button } from "@/ui/Button";
import { Segmented } from "@/ui/controls";
import { Form } from "@/ui/Form";

export const PAGE_SIZE = 50;

interface Position {
  offset?: number;
  time?: number;
  before?: number;
}

export function usePosition(): Position {
  return { offset: useNumberParam("offset"), time: useNumberParam("time"), before: useNumberParam("before") };
}

const moveTo = (position: Position) => setParams({ offset: null, time: null, before: null, ...position });

export function PositionControls() {
  const { offset, time, before } = usePosition();
  const mode = time !== undefined ? "time" : (offset ?? before) !== undefined ? "offset" : "newest";
  const initial = { newest: {}, offset: { offset: 0 }, time: { time: Date.now() - 3_600_000 } };
  return (
    <>
      <Segmented
        label={t.records.position}
        value={mode}
        options={t.records.modes}
        onChange={(mode) => moveTo(initial[mode])}
      />
      {mode !== "newest" && (
        <Form
          key={time ?? offset}
          className="joined"
          onSubmit={(form) =>
            moveTo(mode === "time" ? { time: Date.parse(form.text("at")) } : { offset: form.number("at") ?? 0 })
          }
        >
          {time === undefined ? (
            <input name="at" type="number" min={0} aria-label={t.records.offset} defaultValue={offset} required />
          ) : (
            <input
              name="at"
              type="datetime-local"
              step={1}
              aria-label={t.common.time}
              defaultValue={toLocalInput(time)}
              required
            />
          )}
          <Button type="submit">{t.records.go}</Button>
        </Form>
      )}
    </>
  );
}

export function RecordPager({ older, newer }: { older?: Position; newer?: Position }) {
  if (!older && !newer) return null;
  return (
    <footer className="card-footer">
      <Button icon={ChevronLeft} disabled={!newer} onClick={() => newer && moveTo(newer)}>
        {t.records.newer}
      </Button>
      <Button disabled={!older} onClick={() => older && moveTo(older)}>
        {t.records.older}
        <ChevronRight />
      </Button>
    </footer>
  );
}
