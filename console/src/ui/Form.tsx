// Forms are uncontrolled: the fields hold their own values, and `FormValues` reads them on submit.

import { type ComponentProps, type ReactNode, useId } from "react";
import { t } from "@/i18n";
import { TIME_UNITS, type Units } from "@/lib/format";
import { OptionList, type Options } from "./controls";

export class FormValues {
  constructor(private readonly data: FormData) {}

  /** Returns the value exactly as it was typed, for passwords and payloads. */
  raw(name: string): string {
    return String(this.data.get(name) ?? "");
  }

  text(name: string): string {
    return this.raw(name).trim();
  }

  choice<T extends string>(name: string, _options: Options<T>): T {
    return this.raw(name) as T;
  }

  lines(name: string): string[] {
    return this.raw(name)
      .split("\n")
      .map((line) => line.trim())
      .filter(Boolean);
  }

  /** Returns the checked values of a `CheckboxGroup`. */
  all(name: string): string[] {
    return this.data.getAll(name).map(String);
  }

  flag(name: string): boolean {
    return this.data.has(name);
  }

  /** Returns the value of a `NumberField` in its base unit, or `null` if the field is empty. */
  number(name: string): number | null {
    return this.text(name) ? Math.round(Number(this.text(name)) * Number(this.text(`${name}.unit`) || 1)) : null;
  }

  /** Returns the value of an `ExpiryField` in seconds, or `null` if the field is empty. */
  seconds(name: string): number | null {
    const ms = this.number(name);
    return ms === null ? null : Math.ceil(ms / 1000);
  }
}

interface FormProps extends Omit<ComponentProps<"form">, "onSubmit" | "onChange"> {
  onSubmit: (form: FormValues) => void;
  onChange?: () => void;
}

export function Form({ onSubmit, ...props }: FormProps) {
  return (
    <form
      {...props}
      onSubmit={(event) => {
        event.preventDefault();
        onSubmit(new FormValues(new FormData(event.currentTarget)));
      }}
    />
  );
}

interface FieldProps {
  name: string;
  label: string;
  hint?: string;
}

function Field({ name, label, hint, children }: FieldProps & { children: (control: object) => ReactNode }) {
  const id = useId();
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      {children({ id, name, "aria-describedby": hint && `${id}-hint` })}
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

export function FieldRow({ children }: { children: ReactNode }) {
  return <div className="field-row">{children}</div>;
}

export function TextField({ name, label, hint, ...input }: FieldProps & ComponentProps<"input">) {
  return (
    <Field {...{ name, label, hint }}>
      {(control) => <input autoComplete="off" spellCheck={false} {...control} {...input} />}
    </Field>
  );
}

export function TextArea({ name, label, hint, ...input }: FieldProps & ComponentProps<"textarea">) {
  return (
    <Field {...{ name, label, hint }}>
      {(control) => <textarea rows={3} spellCheck={false} {...control} {...input} />}
    </Field>
  );
}

export function SelectField({
  name,
  label,
  hint,
  options,
  ...input
}: FieldProps & ComponentProps<"select"> & { options: Options }) {
  return (
    <Field {...{ name, label, hint }}>
      {(control) => (
        <select {...control} {...input}>
          <OptionList options={options} />
        </select>
      )}
    </Field>
  );
}

export function CheckboxField({ name, label, defaultChecked }: FieldProps & { defaultChecked?: boolean }) {
  return (
    <label className="checkbox">
      <input type="checkbox" name={name} defaultChecked={defaultChecked} />
      {label}
    </label>
  );
}

export function CheckboxGroup({
  name,
  label,
  values,
  selected = [],
}: FieldProps & { values: string[]; selected?: string[] }) {
  return (
    <fieldset className="field">
      <legend>{label}</legend>
      <div className="links">
        {values.map((value) => (
          <label key={value} className="checkbox">
            <input type="checkbox" name={name} value={value} defaultChecked={selected.includes(value)} />
            {value}
          </label>
        ))}
      </div>
    </fieldset>
  );
}

interface NumberFieldProps extends FieldProps {
  /** The initial value, in the base unit. */
  value?: number | null;
  units?: Units;
  placeholder?: string;
}

/** An optional number that is not negative, with a choice of `units`. */
export function NumberField({ value, units, placeholder = t.common.unlimited, ...field }: NumberFieldProps) {
  const unit = value ? units?.findLast(([, size]) => value % size === 0) : units?.[2];
  const initial = value == null ? undefined : value / (unit?.[1] ?? 1);
  return (
    <Field {...field}>
      {(control) => (
        <div className="joined">
          <input
            type="number"
            min={0}
            step={units ? "any" : 1}
            defaultValue={initial}
            placeholder={placeholder}
            {...control}
          />
          {units && (
            <select name={`${field.name}.unit`} aria-label={t.common.unit} defaultValue={unit?.[1]}>
              <OptionList options={Object.fromEntries(units.map(([name, size]) => [size, name]))} />
            </select>
          )}
        </div>
      )}
    </Field>
  );
}

export function ExpiryField({ name }: { name: string }) {
  return <NumberField name={name} label={t.common.expiresAfter} units={TIME_UNITS} placeholder={t.common.never} />;
}
