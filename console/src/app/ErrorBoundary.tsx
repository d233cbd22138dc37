import { Component, type ReactNode } from "react";
import { ErrorState } from "@/ui/states";

interface ErrorBoundaryProps {
  children: ReactNode;
  /** Wraps the description of the error, for example in a dialog. */
  frame?: (description: ReactNode) => ReactNode;
}

/** Keeps the navigation usable when a page fails to render. */
export class ErrorBoundary extends Component<ErrorBoundaryProps, { error?: Error }> {
  state: { error?: Error } = {};

  static getDerivedStateFromError(error: Error) {
    return { error };
  }

  render() {
    const { error } = this.state;
    const { children, frame = (description) => description } = this.props;
    return error ? frame(<ErrorState error={error} retry={() => location.reload()} />) : children;
  }
}
