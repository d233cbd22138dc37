import type { LucideIcon } from "lucide-react";
import type { ComponentProps } from "react";

interface ButtonProps extends ComponentProps<"button"> {
  variant?: "primary" | "secondary" | "danger" | "quiet";
  icon?: LucideIcon;
}

export function Button({ variant = "secondary", icon: Icon, children, ...props }: ButtonProps) {
  return (
    <button type="button" className={`button ${variant}`} {...props}>
      {Icon && <Icon />}
      {children}
    </button>
  );
}

/** An operation that a table row or a page offers. */
export interface Action {
  label: string;
  icon: LucideIcon;
  run: () => void;
  danger?: boolean;
}

export function ActionButton({ label, icon, run, danger }: Action) {
  return (
    <Button icon={icon} onClick={run} data-danger={danger || undefined}>
      {label}
    </Button>
  );
}

export function IconButton({ label, icon: Icon, run, danger }: Action) {
  return (
    <button
      type="button"
      className="icon-button"
      aria-label={label}
      title={label}
      data-danger={danger || undefined}
      onClick={run}
    >
      <Icon />
    </button>
  );
}
