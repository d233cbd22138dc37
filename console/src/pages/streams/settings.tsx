// Shows and edits the settings of a stream. Their labels list them, and the end of a name gives its unit.

import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { BYTE_UNITS, format, TIME_UNITS } from "@/lib/format";
import type { Options } from "@/ui/controls";
import { CheckboxField, type FormValues, NumberField, SelectField, TextField } from "@/ui/Form";

type Settings = Schema<"StreamSettings">;
type Name = keyof Settings;

const labels = t.streams.settings;
const NAMES = Object.keys(labels) as Name[];
/** The settings that the form shows at first. Their numbers are unlimited by default. */
const COMMON: Name[] = [
  "max_age_ms",
  "max_bytes",
  "max_records",
  "max_per_subject",
  "discard",
  "cleanup",
  "retention_policy",
];

function unitOf(name: Name) {
  if (name.endsWith("_ms")) return { units: TIME_UNITS, show: format.duration };
  if (name.endsWith("_bytes")) return { units: BYTE_UNITS, show: format.bytes };
  return { units: undefined, show: format.number };
}

function unsetText(name: Name): string {
  return COMMON.includes(name) ? t.common.unlimited : t.common.default;
}

function SettingField({ name, value }: { name: Name; value: Settings[Name] }) {
  const label = labels[name];
  if ("flag" in label) return <CheckboxField name={name} label={label.flag} defaultChecked={value === true} />;
  if ("text" in label) return <TextField name={name} label={label.text} defaultValue={value?.toString()} />;
  if ("choice" in label) {
    return <SelectField name={name} label={label.choice} options={label.options} defaultValue={value?.toString()} />;
  }
  return (
    <NumberField
      name={name}
      label={label.number}
      units={unitOf(name).units}
      value={value == null ? null : Number(value)}
      placeholder={unsetText(name)}
    />
  );
}

export function SettingFields({ settings = {} }: { settings?: Settings }) {
  const field = (name: Name) => <SettingField key={name} name={name} value={settings[name]} />;
  return (
    <>
      <div className="field-grid">{COMMON.map(field)}</div>
      <details>
        <summary>{t.streams.moreSettings}</summary>
        <div className="field-grid">{NAMES.filter((name) => !COMMON.includes(name)).map(field)}</div>
      </details>
    </>
  );
}

export function readSettings(form: FormValues): Settings {
  const read = (name: Name) => {
    if ("flag" in labels[name]) return form.flag(name);
    if ("number" in labels[name]) return form.number(name);
    return form.text(name) || null;
  };
  return Object.fromEntries(NAMES.map((name) => [name, read(name)]));
}

/** Returns the label and the value of the common settings, and of the others that are set. */
export function settingFacts(settings: Settings): [string, string][] {
  const isShown = (name: Name) => COMMON.includes(name) || (settings[name] != null && settings[name] !== false);
  return NAMES.filter(isShown).map((name) => {
    const label = labels[name];
    const value = settings[name];
    if ("flag" in label) return [label.flag, t.common.yes];
    if ("text" in label) return [label.text, String(value)];
    if ("choice" in label) return [label.choice, (label.options as Options)[String(value)] ?? String(value)];
    return [label.number, value == null ? unsetText(name) : unitOf(name).show(Number(value))];
  });
}
