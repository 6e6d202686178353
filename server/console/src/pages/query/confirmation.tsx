// The dialog that asks before a statement that removes or overwrites data.

import { PencilLine, Trash2 } from "lucide";
import { useLayoutEffect, useRef } from "preact/hooks";
import type { Statement } from "../../api/sql";
import { Button } from "../../ui/controls";

/** Matches an `UPDATE` after any comments. */
const UPDATE = /^(\s|--.*\n|\/\*([^*]|\*(?!\/))*\*\/)*update\b/i;
const REMOVAL = { title: "Remove data", action: "Remove", icon: Trash2 };
const OVERWRITE = { title: "Overwrite values", action: "Overwrite", icon: PencilLine };

interface ConfirmationProps {
  title?: string;
  statement: Statement;
  /** A description of what the statement removes or overwrites. */
  effect: string;
  onAnswer: (isConfirmed: boolean) => void;
}

/** A modal dialog. Cancel comes first and so has the focus: Enter must not confirm by accident. */
export function Confirmation({ title, statement, effect, onAnswer }: ConfirmationProps) {
  const wording = UPDATE.test(statement.sql) ? OVERWRITE : REMOVAL;
  const isPermanent = effect.endsWith("cannot be undone.");
  const heading = title ?? `${wording.title}${isPermanent ? " permanently" : ""}?`;
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => dialog.current!.showModal(), []);
  return (
    <dialog
      ref={dialog}
      class="confirmation"
      aria-label={heading}
      onClose={() => onAnswer(dialog.current!.returnValue === "confirmed")}
    >
      <div class="form">
        <h2>{heading}</h2>
        <p>{effect}</p>
        <pre>{statement.sql}</pre>
        <p class="muted">Database: {statement.db}</p>
        <div class="controls">
          <Button onClick={() => dialog.current!.close()}>Cancel</Button>
          <Button
            variant="danger"
            icon={wording.icon}
            onClick={() => dialog.current!.close("confirmed")}
          >
            {wording.action}
          </Button>
        </div>
      </div>
    </dialog>
  );
}
