// Lists a message of each subject, from which the user chooses one.

import { useEffect, useState } from "react";
import { useTail } from "@/api/useTail";
import { t } from "@/i18n";
import { ruleEditor } from "@/i18n/ruleEditor";
import { preview } from "@/lib/payload";
import { useDebounced } from "@/lib/useDebounced";
import { TextField } from "@/ui/Form";
import { EmptyState, Loaded } from "@/ui/states";
import { hasSubject, type Sample, useSamples } from "./samples";

const text = ruleEditor.picker;
const MAX_SUBJECTS = 12;
const TAIL_RATE = 10;

/** A subject also stands for the subjects below it. */
const toFilter = (typed: string) =>
  /[+#*>]/.test(typed) ? typed : [typed.replace(/\/$/, ""), "#"].filter(Boolean).join("/");

function firstOfEachSubject(samples: Sample[]): Sample[] {
  const isFirst = ({ subject }: Sample, index: number) =>
    samples.findIndex((other) => other.subject === subject) === index;
  return samples.filter(isFirst).slice(0, MAX_SUBJECTS);
}

/** Returns the first live message of each subject. Messages with QoS 0 are often not stored, and appear only here. */
function useLiveSamples(filter: string): Sample[] {
  const { messages } = useTail(filter, { rate: TAIL_RATE });
  const [samples, setSamples] = useState<Sample[]>([]);
  useEffect(() => {
    // A listed message keeps its place, so that it does not move under the pointer.
    setSamples((listed) => firstOfEachSubject([...listed, ...messages.filter(hasSubject)]));
  }, [messages]);
  return samples;
}

function MessageList({ filter, onChoose }: { filter: string; onChoose: (message: Sample) => void }) {
  const stored = useSamples(filter, MAX_SUBJECTS, 1);
  const live = useLiveSamples(filter);
  const list = (samples: Sample[]) =>
    samples.length === 0 ? (
      <EmptyState {...text.empty} />
    ) : (
      <>
        <ul className="message-choices">
          {samples.map((sample) => (
            <li key={sample.subject}>
              <button type="button" onClick={() => onChoose(sample)}>
                <code className="name">{sample.subject}</code>
                <code className="muted">
                  {preview(sample.decoded ? { text: sample.decoded } : sample.value) || t.message.empty}
                </code>
              </button>
            </li>
          ))}
        </ul>
        {samples.length === MAX_SUBJECTS && <small className="muted">{text.more}</small>}
      </>
    );
  return <Loaded query={stored}>{(samples) => list(firstOfEachSubject([...samples, ...live]))}</Loaded>;
}

export function MessagePicker({ initial, onChoose }: { initial: string; onChoose: (message: Sample) => void }) {
  const [typed, setTyped] = useState(initial);
  const filter = toFilter(useDebounced(typed.trim(), 300));
  return (
    <div className="dialog-body message-picker">
      <p>{text.description}</p>
      <TextField
        name="filter"
        label={text.filter}
        placeholder="factory/#"
        value={typed}
        onChange={({ target }) => setTyped(target.value)}
      />
      <MessageList key={filter} filter={filter} onChoose={onChoose} />
    </div>
  );
}
