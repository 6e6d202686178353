// The dialog that asks before a statement that cannot be undone.

import { Trash2 } from "lucide";
import { useLayoutEffect, useRef } from "preact/hooks";
import type { Statement } from "../../api/sql";
import { Button } from "../../ui/controls";

interface ConfirmationProps {
  title?: string;
  statement: Statement;
  /** A description of what the statement removes. */
  effect: string;
  onAnswer: (isConfirmed: boolean) => void;
}

/** A modal dialog. Cancel comes first and so has the focus: Enter must not confirm by accident. */
export function Confirmation({
  title = "Remove data permanently?",
  statement,
  effect,
  onAnswer,
}: ConfirmationProps) {
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => dialog.current!.showModal(), []);
  return (
    <dialog
      ref={dialog}
      class="confirmation"
      aria-label={title}
      onClose={() => onAnswer(dialog.current!.returnValue === "confirmed")}
    >
      <div class="form">
        <h2>{title}</h2>
        <p>{effect}</p>
        <pre>{statement.sql}</pre>
        <p class="muted">Database: {statement.db}</p>
        <div class="controls">
          <Button onClick={() => dialog.current!.close()}>Cancel</Button>
          <Button variant="danger" icon={Trash2} onClick={() => dialog.current!.close("confirmed")}>
            Remove
          </Button>
        </div>
      </div>
    </dialog>
  );
}
