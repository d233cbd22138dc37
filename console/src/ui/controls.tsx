// Controls outside of forms. Those with a `param` keep their value in the URL.

import { Search } from "lucide-react";
import { setParams, useParam } from "@/lib/url";

/** The labels of a choice, by value. */
export type Options<T extends string = string> = Record<T, string>;

export function OptionList({ options }: { options: Options }) {
  return Object.entries(options).map(([value, label]) => (
    <option key={value} value={value}>
      {label}
    </option>
  ));
}

/** Returns options whose labels are their values, or `label` of their values. */
export const optionsOf = (values: readonly string[], label = (value: string) => value): Options =>
  Object.fromEntries(values.map((value) => [value, label(value)]));

interface ControlProps<T extends string = string> {
  label: string;
  value: T;
  onChange: (value: T) => void;
}

export function SearchBox({ label, value, onChange }: ControlProps) {
  return (
    <div className="search">
      <Search />
      <input
        type="search"
        aria-label={label}
        placeholder={label}
        value={value}
        onChange={(event) => onChange(event.target.value)}
      />
    </div>
  );
}

export function Select({ label, value, onChange, options }: ControlProps & { options: Options }) {
  return (
    <select aria-label={label} title={label} value={value} onChange={(event) => onChange(event.target.value)}>
      <OptionList options={options} />
    </select>
  );
}

export function Segmented<T extends string>({
  label,
  value,
  onChange,
  options,
}: ControlProps<T> & { options: Options<T> }) {
  return (
    <fieldset className="segmented" aria-label={label}>
      {(Object.keys(options) as T[]).map((option) => (
        <button key={option} type="button" aria-pressed={option === value} onClick={() => onChange(option)}>
          {options[option]}
        </button>
      ))}
    </fieldset>
  );
}

export function ParamSelect({
  param,
  fallback = "",
  ...props
}: {
  param: string;
  label: string;
  options: Options;
  fallback?: string;
}) {
  return <Select {...props} value={useParam(param) || fallback} onChange={(value) => setParams({ [param]: value })} />;
}

export function ParamCheckbox({ param, label }: { param: string; label: string }) {
  const checked = useParam(param) !== "";
  return (
    <label className="checkbox">
      <input type="checkbox" checked={checked} onChange={() => setParams({ [param]: checked ? null : 1 })} />
      {label}
    </label>
  );
}

export function ParamTabs<T extends string>({
  param,
  value,
  options,
}: {
  param: string;
  value: T;
  options: Options<T>;
}) {
  return (
    <div className="tabs">
      {(Object.keys(options) as T[]).map((option) => (
        <button
          key={option}
          type="button"
          aria-current={option === value}
          onClick={() => setParams({ [param]: option })}
        >
          {options[option]}
        </button>
      ))}
    </div>
  );
}
