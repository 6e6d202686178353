// The SQL editor: CodeMirror, with completion and the server's error underlined at its position.
//
// It lives in a shadow root. There CodeMirror uses constructed style sheets instead of a <style>
// element, which the Content-Security-Policy would block.

import { acceptCompletion, autocompletion, closeBrackets } from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { type Diagnostic, setDiagnostics } from "@codemirror/lint";
import { Compartment, type EditorState } from "@codemirror/state";
import { Decoration, EditorView, keymap, lineNumbers, placeholder } from "@codemirror/view";
import { useLayoutEffect, useRef } from "preact/hooks";
import type { Catalog } from "../../api/catalog";
import type { ErrorBody } from "../../api/http";
import { useResource } from "../../state/resource";
import { editorTheme } from "./editor-theme";
import { loadBuiltIns, sqlLanguage } from "./language";
import { statementAt } from "./statements";

const language = new Compartment();

/** Marks the statement that would run, if there are several. */
const currentStatement = EditorView.decorations.compute(["doc", "selection"], (state) => {
  const { from, to } = statementAt(state.doc.toString(), state.selection.main.head);
  if (to - from === state.doc.length) return Decoration.none;
  return Decoration.set(Decoration.mark({ class: "cm-currentStatement" }).range(from, to));
});

interface EditorProps {
  catalog: Catalog;
  text: string;
  /** The server's error for the statement that starts at `errorOffset` in `text`. */
  error?: ErrorBody;
  errorOffset: number;
  onChange: (text: string) => void;
  onMoveCursor: (cursor: number) => void;
  onRun: (text: string, cursor: number) => void;
}

export function Editor(props: EditorProps) {
  const { catalog, text, error, errorOffset } = props;
  const host = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(null);
  const latest = useRef(props);
  latest.current = props;
  const builtIns = useResource((signal) => loadBuiltIns(catalog.db, signal), null).data;

  useLayoutEffect(() => {
    const run = ({ state }: EditorView) => (
      latest.current.onRun(state.doc.toString(), state.selection.main.head),
      true
    );
    view.current = new EditorView({
      parent: host.current!.attachShadow({ mode: "open" }),
      extensions: [
        editorTheme,
        language.of([]),
        currentStatement,
        lineNumbers(),
        history(),
        closeBrackets(),
        autocompletion({ icons: false }),
        placeholder("SELECT …"),
        keymap.of([
          { key: "Mod-Enter", run },
          { key: "Tab", run: acceptCompletion },
          ...defaultKeymap,
          ...historyKeymap,
        ]),
        EditorView.lineWrapping,
        EditorView.domEventHandlers({ beforeinput: replaceSelection }),
        EditorView.contentAttributes.of({ "aria-label": "SQL", tabindex: "0" }),
        EditorView.updateListener.of(({ docChanged, state }) => {
          if (docChanged) latest.current.onChange(state.doc.toString());
          latest.current.onMoveCursor(state.selection.main.head);
        }),
      ],
    });
    return () => view.current!.destroy();
  }, []);

  useLayoutEffect(() => {
    view.current!.dispatch({ effects: language.reconfigure(sqlLanguage(catalog, builtIns)) });
  }, [JSON.stringify(catalog.tables), builtIns]);

  useLayoutEffect(() => {
    const editor = view.current!;
    const { doc } = editor.state;
    if (doc.toString() !== text)
      editor.dispatch({ changes: { from: 0, to: doc.length, insert: text } });
    editor.dispatch(
      setDiagnostics(editor.state, error ? diagnostics(editor.state, error, errorOffset) : []),
    );
  }, [text, error, errorOffset]);

  return <div class="editor" ref={host} />;
}

/**
 * Handles typing over a selection. Chromium would give the new text the inline style of the old,
 * which violates the Content-Security-Policy.
 */
function replaceSelection({ inputType, data }: InputEvent, view: EditorView): boolean {
  if (inputType !== "insertText" || data === null || view.state.selection.main.empty) return false;
  view.dispatch(view.state.replaceSelection(data), { userEvent: "input.type" });
  return true;
}

/** Marks the word at the error's position. Lines and columns count from 1, in code points. */
function diagnostics(
  state: EditorState,
  { line, column, message }: ErrorBody,
  offset: number,
): Diagnostic[] {
  const linesBefore = state.doc.lineAt(offset).number - 1;
  if (!line || linesBefore + line > state.doc.lines) return [];

  const { from: start, to: lineEnd } = state.doc.line(linesBefore + line);
  const lineStart = Math.max(start, offset);
  const text = state.sliceDoc(lineStart, lineEnd);
  const position = lineStart + [...text].slice(0, (column ?? 1) - 1).join("").length;
  const from = Math.max(lineStart, Math.min(position, lineEnd - 1));
  const to = Math.min(lineEnd, Math.max(from + 1, state.wordAt(from)?.to ?? 0));
  return [{ from, to, severity: "error", message }];
}
