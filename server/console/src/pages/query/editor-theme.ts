// Appearance of the SQL editor. Colors are CSS variables, so it follows the theme.

import { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { EditorView } from "@codemirror/view";
import { tags } from "@lezer/highlight";

export const editorTheme = [
  EditorView.theme({
    "&": { height: "100%" },
    "&.cm-focused": { outline: "none" },
    ".cm-scroller": { fontFamily: "var(--font-mono)", lineHeight: "1.65" },
    ".cm-content": { padding: "12px 0", caretColor: "var(--text) !important" },
    ".cm-gutters": { background: "var(--surface)", color: "var(--text-muted)", border: "none" },
    ".cm-lineNumbers .cm-gutterElement": { padding: "0 8px 0 16px" },
    ".cm-placeholder": { color: "var(--text-muted)" },
    ".cm-currentStatement": { background: "var(--accent-soft)", padding: "2px 0" },
    ".cm-lintRange-error": {
      backgroundImage: "none",
      textDecoration: "underline wavy var(--bad)",
      textDecorationSkipInk: "none",
      textUnderlineOffset: "3px",
    },
    ".cm-tooltip": {
      background: "var(--surface)",
      border: "1px solid var(--border)",
      borderRadius: "var(--radius-small)",
      boxShadow: "var(--shadow)",
      overflow: "hidden",
    },
    ".cm-tooltip.cm-tooltip-autocomplete > ul": { fontFamily: "var(--font-mono)" },
    ".cm-tooltip.cm-tooltip-autocomplete > ul > li": { padding: "4px 12px" },
    ".cm-tooltip.cm-tooltip-autocomplete > ul > li[aria-selected]": {
      background: "var(--accent-soft)",
      color: "var(--text)",
    },
    ".cm-completionDetail": { color: "var(--text-muted)", fontStyle: "normal" },
    ".cm-completionMatchedText": { textDecoration: "none", fontWeight: "700" },
  }),
  syntaxHighlighting(
    HighlightStyle.define([
      { tag: [tags.keyword, tags.typeName], color: "var(--syntax-keyword)" },
      { tag: tags.string, color: "var(--syntax-string)" },
      {
        tag: [tags.number, tags.bool, tags.null, tags.special(tags.name)],
        color: "var(--syntax-number)",
      },
      { tag: tags.comment, color: "var(--text-muted)" },
    ]),
  ),
];
