// Small controls that all pages share: icons, buttons, selects and switches.

import { Check, ChevronDown, Copy, type IconNode } from "lucide";
import { type ComponentChildren, h } from "preact";
import { useState } from "preact/hooks";

/** A decorative Lucide icon. */
export function Icon({ of }: { of: IconNode }) {
  return (
    <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
      {of.map(([tag, attributes]) => h(tag, attributes))}
    </svg>
  );
}

interface ButtonProps {
  icon?: IconNode;
  /** Tooltip, and the accessible name of a button without text. */
  title?: string;
  variant?: "primary" | "quiet" | "danger";
  type?: "submit";
  disabled?: boolean;
  isPressed?: boolean;
  onClick?: () => void;
  children?: ComponentChildren;
}

export function Button({ icon, variant, type, isPressed, children, ...rest }: ButtonProps) {
  return (
    <button
      type={type ?? "button"}
      class={`button ${variant ?? ""} ${children ? "" : "square"}`}
      aria-label={children ? undefined : rest.title}
      aria-pressed={isPressed}
      {...rest}
    >
      {icon && <Icon of={icon} />}
      {children}
    </button>
  );
}

interface ChoiceProps {
  /** Accessible name. */
  label: string;
  /** Pairs of value and text. */
  options: [string, string][];
  value: string;
  onChange: (value: string) => void;
}

/** A native drop-down list with an icon. */
export function Select({
  icon,
  label,
  options,
  value,
  onChange,
}: ChoiceProps & { icon: IconNode }) {
  return (
    <span class="select">
      <Icon of={icon} />
      <select
        aria-label={label}
        title={label}
        value={value}
        onChange={(event) => onChange(event.currentTarget.value)}
      >
        {options.map(([value, text]) => (
          <option key={value} value={value}>
            {text}
          </option>
        ))}
      </select>
      <Icon of={ChevronDown} />
    </span>
  );
}

/** A row of buttons of which one is pressed. */
export function Segmented({ label, options, value, onChange }: ChoiceProps) {
  return (
    <div class="segmented" role="group" aria-label={label}>
      {options.map(([option, text]) => (
        <button
          key={option}
          type="button"
          aria-pressed={option === value}
          onClick={() => onChange(option)}
        >
          {text}
        </button>
      ))}
    </div>
  );
}

/** Copies the text of the element that `source` returns. */
export function CopyButton({ source }: { source: () => HTMLElement }) {
  const [isCopied, setCopied] = useState(false);
  const copy = async () => {
    // Browsers offer the clipboard API only over HTTPS and on loopback.
    if (isSecureContext) {
      await navigator.clipboard.writeText(source().textContent);
    } else {
      getSelection()!.selectAllChildren(source());
      document.execCommand("copy");
    }
    setCopied(true);
    setTimeout(() => setCopied(false), 1_500);
  };
  return (
    <Button icon={isCopied ? Check : Copy} onClick={copy}>
      {isCopied ? "Copied" : "Copy"}
    </Button>
  );
}
