import { locale, t } from "@/i18n";

/** The name of a unit and its size in the base unit. Lists of units are in ascending order. */
export type Unit = readonly [name: string, size: number];
export type Units = readonly [Unit, ...Unit[]];

export const BYTE_UNITS: Units = [
  ["B", 1],
  ["KiB", 2 ** 10],
  ["MiB", 2 ** 20],
  ["GiB", 2 ** 30],
  ["TiB", 2 ** 40],
];
export const TIME_UNITS: Units = [
  [t.units.milliseconds, 1],
  [t.units.seconds, 1000],
  [t.units.minutes, 60_000],
  [t.units.hours, 3_600_000],
  [t.units.days, 86_400_000],
];

const exact = new Intl.NumberFormat(locale, { maximumFractionDigits: 3 });
const rounded = new Intl.NumberFormat(locale, { maximumFractionDigits: 1 });
const short = new Intl.NumberFormat(locale, { notation: "compact", maximumSignificantDigits: 3 });
const TIME = { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" } as const;
const clock = new Intl.DateTimeFormat(locale, TIME);
const preciseClock = new Intl.DateTimeFormat(locale, { ...TIME, fractionalSecondDigits: 3 });
const calendar = new Intl.DateTimeFormat(locale, { ...TIME, year: "numeric", month: "short", day: "numeric" });

/** Stands for a value that does not exist. */
export const NONE = "–";

function scaled(value: number, units: Units): string {
  const [name, size] = units.findLast(([, size]) => size <= value) ?? units[0];
  return `${rounded.format(value / size)} ${name}`;
}

/** Producers choose their own timestamps, which can lie outside the range of `Date`. */
function instant(formatter: Intl.DateTimeFormat, ms: number): string {
  return Number.isNaN(new Date(ms).getTime()) ? String(ms) : formatter.format(ms);
}

export const isToday = (ms: number) => new Date(ms).toDateString() === new Date().toDateString();

export const format = {
  number: (value?: number | null) => (value == null ? NONE : exact.format(value)),
  compact: (value: number) => (Math.abs(value) < 10 ? rounded : short).format(value),
  rate: (value: number) => t.units.perSecond(format.compact(value)),
  bytes: (value?: number | null) => (value == null ? NONE : scaled(value, BYTE_UNITS)),
  duration: (ms?: number | null) => (ms == null ? NONE : scaled(ms, TIME_UNITS)),
  clock: (ms: number) => instant(clock, ms),
  dateTime: (ms?: number | null) => (ms == null ? NONE : instant(calendar, ms)),
  /** Shows milliseconds for a time of today, and the date otherwise. */
  timestamp: (ms: number) => instant(isToday(ms) ? preciseClock : calendar, ms),
  limit: (value: number | null | undefined, formatter: (value: number) => string) =>
    value == null ? t.common.unlimited : formatter(value),
  expiry: (ms?: number | null) => (ms == null ? t.common.never : format.dateTime(ms)),
  user: (name: string) => name || t.common.anonymous,
  flag: (value: boolean) => (value ? t.common.yes : t.common.no),
};

/** Formats a time as the value of a `datetime-local` input. */
export function toLocalInput(ms: number): string {
  const local = new Date(ms - new Date(ms).getTimezoneOffset() * 60_000);
  return Number.isNaN(local.getTime()) ? "" : local.toISOString().slice(0, 19);
}
