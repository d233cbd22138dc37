// The editor for the TOML of a rule, on CodeMirror. Only this module loads that library.

import "@/styles/code-editor.css";
import { acceptCompletion, autocompletion, closeBrackets, closeBracketsKeymap } from "@codemirror/autocomplete";
import { history, historyKeymap, standardKeymap } from "@codemirror/commands";
import { HighlightStyle, StreamLanguage, syntaxHighlighting } from "@codemirror/language";
import { toml } from "@codemirror/legacy-modes/mode/toml";
import { EditorView, keymap, lineNumbers } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { useEffect, useEffectEvent, useMemo, useRef, useState } from "react";
import { useGet } from "@/api/queries";
import { ruleEditor as text } from "@/i18n/ruleEditor";
import { useDebounced } from "@/lib/useDebounced";
import type { RuleKind } from "../ruleActions";
import { complete, helpAt, type Vocabulary } from "./completion";
import { cellText, payloadColumns } from "./fields";
import { useSamples } from "./samples";

export interface CodeEditorProps {
  kind: RuleKind;
  label: string;
  hint?: string;
  value: string;
  onChange: (value: string) => void;
}

const SAMPLE_SUBJECTS = 5;

const highlighting = HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--accent)" },
  { tag: tags.string, color: "var(--good)" },
  { tag: [tags.number, tags.atom], color: "var(--warning)" },
  { tag: tags.comment, color: "var(--muted)" },
]);

const theme = EditorView.theme({
  "&": { maxHeight: "42vh", background: "var(--surface)" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { font: "12.5px / 1.7 var(--mono)" },
  ".cm-content, .cm-gutter": { minHeight: "190px" },
  ".cm-content": { padding: "8px 0", caretColor: "var(--text)" },
  ".cm-line": { padding: "0 10px" },
  ".cm-gutters": { border: "none", background: "var(--subtle)", color: "var(--muted)" },
  ".cm-lineNumbers .cm-gutterElement": { padding: "0 8px 0 12px" },
  ".cm-tooltip": {
    border: "1px solid var(--border-strong)",
    borderRadius: "var(--radius)",
    background: "var(--surface)",
    boxShadow: "var(--shadow-raised)",
  },
  ".cm-tooltip.cm-tooltip-autocomplete > ul": { maxHeight: "15em", padding: "4px", font: "12.5px var(--mono)" },
  ".cm-tooltip.cm-tooltip-autocomplete > ul > li": { padding: "4px 8px", borderRadius: "4px" },
  ".cm-tooltip-autocomplete ul li[aria-selected]": { background: "var(--accent-soft)", color: "var(--accent)" },
  ".cm-completionMatchedText": { fontWeight: "700", textDecoration: "none" },
  ".cm-completionDetail": { color: "var(--muted)", fontStyle: "normal" },
  ".cm-tooltip.cm-completionInfo": { padding: "8px 10px", font: "12.5px / 1.5 var(--sans)", whiteSpace: "normal" },
});

/**
 * Replaces a selection with the typed text. Chrome would keep the color of the selection with an inline style, which
 * violates the content security policy.
 */
const typeOverSelection = EditorView.domEventHandlers({
  beforeinput(event, view) {
    if (event.inputType !== "insertText" || !event.data || view.state.selection.main.empty) return false;
    view.dispatch(view.state.replaceSelection(event.data), { userEvent: "input.type", scrollIntoView: true });
    return true;
  },
});

/** Reads the keys that the server knows, and the fields of the messages that match the first filter of `from`. */
function useVocabulary(kind: RuleKind, definition: string): Vocabulary {
  const keys = useGet(`/${kind}-keys`, {}, { poll: false }).data?.keys;
  const filter = /^from\s*=\s*\[?\s*["']([^"'\n]+)["']/m.exec(definition)?.[1] ?? "";
  const samples = useSamples(useDebounced(filter, 400), SAMPLE_SUBJECTS, 1).data;
  const fields = useMemo(
    () =>
      payloadColumns(samples ?? []).map(({ source, read }) => ({
        source,
        example: cellText(samples?.map(read).find((value) => value != null)),
      })),
    [samples],
  );
  return { kind, keys: keys ?? [], fields };
}

export default function CodeEditor({ kind, label, hint, value, onChange }: CodeEditorProps) {
  const host = useRef<HTMLDivElement>(null);
  const editor = useRef<EditorView>(null);
  const [cursor, setCursor] = useState<number>();
  const vocabulary = useVocabulary(kind, value);
  const currentProps = useEffectEvent(() => ({ value, onChange, vocabulary }));

  useEffect(() => {
    if (!host.current) return;
    // In a document, the library would add a <style> element, which the content security policy forbids. In a shadow
    // root, it constructs a style sheet.
    const root = host.current.shadowRoot ?? host.current.attachShadow({ mode: "open" });
    const view = new EditorView({
      root,
      parent: root,
      doc: currentProps().value,
      extensions: [
        EditorView.contentAttributes.of({ "aria-label": label }),
        EditorView.lineWrapping,
        lineNumbers(),
        history(),
        closeBrackets(),
        StreamLanguage.define(toml),
        syntaxHighlighting(highlighting),
        theme,
        typeOverSelection,
        autocompletion({ icons: false, override: [(context) => complete(context, currentProps().vocabulary)] }),
        // Without a completion, Tab leaves the editor.
        keymap.of([{ key: "Tab", run: acceptCompletion }, ...closeBracketsKeymap, ...standardKeymap, ...historyKeymap]),
        EditorView.updateListener.of(({ docChanged, selectionSet, state }) => {
          if (docChanged) currentProps().onChange(state.sliceDoc());
          if (docChanged || selectionSet) setCursor(state.selection.main.head);
        }),
      ],
    });
    editor.current = view;
    return () => view.destroy();
  }, [label]);

  // The form can replace the text, for example with a template.
  useEffect(() => {
    const view = editor.current;
    if (!view || view.hasFocus || view.state.sliceDoc() === value) return;
    view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert: value } });
  }, [value]);

  const help = cursor === undefined ? undefined : helpAt(value, cursor, vocabulary);
  return (
    <div className="field">
      <b aria-hidden>{label}</b>
      <div className="code-editor">
        <div ref={host} />
        <p role="note">
          {help ? (
            <>
              <code className="name">{help.title}</code> {help.description}
              {help.example && <code className="muted">{help.example}</code>}
            </>
          ) : (
            <span className="muted">{text.completionHint}</span>
          )}
        </p>
      </div>
      {hint && <small>{hint}</small>}
    </div>
  );
}
