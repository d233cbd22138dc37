import { lazy, Suspense } from "react";
import { ErrorBoundary } from "@/app/ErrorBoundary";
import { Loading } from "@/ui/states";
import type { CodeEditorProps } from "./editor/CodeEditor";

const CodeEditor = lazy(() => import("./editor/CodeEditor"));

/** An editor for the TOML of a rule. The browser loads the editor library when it is first shown. */
export function DefinitionEditor(props: CodeEditorProps) {
  return (
    <ErrorBoundary>
      <Suspense fallback={<Loading />}>
        <CodeEditor {...props} />
      </Suspense>
    </ErrorBoundary>
  );
}
