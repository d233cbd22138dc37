import type { ReactNode } from "react";
import { NONE } from "@/lib/format";
import { protocolColor, protocolName } from "@/lib/protocols";

export type Tone = "neutral" | "accent" | "good" | "warning" | "bad";

export function Badge({ tone = "neutral", children }: { tone?: Tone; children: ReactNode }) {
  return <span className={`badge ${tone}`}>{children}</span>;
}

export function Badges({ values }: { values: string[] }) {
  if (values.length === 0) return NONE;
  return (
    <span className="inline wrap">
      {[...new Set(values)].map((value) => (
        <Badge key={value}>{value}</Badge>
      ))}
    </span>
  );
}

export function Dot({ color }: { color: string }) {
  return <span className="dot" style={{ background: color }} />;
}

export function ProtocolLabel({ protocol }: { protocol: string }) {
  return (
    <span className="inline protocol">
      <Dot color={protocolColor(protocol)} />
      {protocolName(protocol)}
    </span>
  );
}

/** Highlights an amount of pending work, such as lag, unless it is zero. */
export function Backlog({ amount, format }: { amount: number; format: (amount: number) => string }) {
  return amount > 0 ? <Badge tone="warning">{format(amount)}</Badge> : format(amount);
}
