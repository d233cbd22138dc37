// The loading, empty, forbidden and failed states. Each one tells the user what to do next.

import type { UseQueryResult } from "@tanstack/react-query";
import { CircleAlert, CircleCheck, Inbox, LoaderCircle, Lock, type LucideIcon, SearchX, Unplug } from "lucide-react";
import type { ReactNode } from "react";
import { ApiError, hasCode } from "@/api/client";
import { t } from "@/i18n";
import type { Tone } from "./Badge";
import { Button } from "./Button";

export interface StateText {
  title: string;
  hint: string;
}

export function EmptyState({
  icon: Icon = Inbox,
  title,
  hint,
  children,
}: StateText & { icon?: LucideIcon; children?: ReactNode }) {
  return (
    <div className="state">
      <Icon />
      <strong>{title}</strong>
      <p>{hint}</p>
      {children}
    </div>
  );
}

export function Loading({ label = t.states.loading }: { label?: string }) {
  return (
    <div className="state loading" role="status">
      <LoaderCircle />
      <p>{label}</p>
    </div>
  );
}

/** Returns the server's explanation of an error, with its hint. */
export function describeError(error: Error): string {
  if (hasCode(error, "unreachable")) return `${t.states.unreachable.title}. ${t.states.unreachable.hint}`;
  const text = error instanceof ApiError && error.hint ? `${error.message} (${error.hint})` : error.message;
  return text.charAt(0).toUpperCase() + text.slice(1);
}

export function ErrorState({ error, retry }: { error: Error; retry?: () => void }) {
  const detail = <p className="state-detail">{describeError(error)}</p>;
  const retryButton = retry && <Button onClick={retry}>{t.common.retry}</Button>;
  switch (error instanceof ApiError && error.code) {
    case "unreachable":
      return (
        <EmptyState icon={Unplug} {...t.states.unreachable}>
          {retryButton}
        </EmptyState>
      );
    case "permission_denied":
      return (
        <EmptyState icon={Lock} {...t.states.forbidden}>
          {detail}
        </EmptyState>
      );
    case "not_found":
      return (
        <EmptyState icon={SearchX} {...t.states.notFound}>
          {detail}
        </EmptyState>
      );
    default:
      return (
        <EmptyState icon={CircleAlert} {...t.states.failed}>
          {detail}
          {retryButton}
        </EmptyState>
      );
  }
}

/** Renders the result of a query. While the server is unreachable, the last result stays visible. */
export function Loaded<T>({ query, children }: { query: UseQueryResult<T>; children: (data: T) => ReactNode }) {
  const { data, error, refetch } = query;
  if (error && (data === undefined || !hasCode(error, "unreachable"))) {
    return <ErrorState error={error} retry={() => void refetch()} />;
  }
  return data === undefined ? <Loading /> : children(data);
}

export function Notice({ tone, action, children }: { tone: Tone; action?: ReactNode; children: ReactNode }) {
  return (
    <div className={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {tone === "good" ? <CircleCheck /> : <CircleAlert />}
      <div>{children}</div>
      {action}
    </div>
  );
}

export function ErrorNotice({ error }: { error?: Error | null }) {
  return error && <Notice tone="bad">{describeError(error)}</Notice>;
}
