interface ChoiceProps {
  label: string;
  none?: string;
  value?: string;
  options: string[];
  onChange: (value: string) => void;
}

export function Choice({ label, none = "All", value = "", options, onChange }: ChoiceProps) {
  return (
    <label className="field">
      <span className="muted small">{label}</span>
      <select aria-label={label} value={value} onChange={(event) => onChange(event.target.value)}>
        {[...new Set(["", ...options, value])].map((option) => (
          <option key={option} value={option}>
            {option || none}
          </option>
        ))}
      </select>
    </label>
  );
}

/** A text that applies when the user presses Enter. */
export function Entry({ label, value, onChange }: Pick<ChoiceProps, "label" | "value" | "onChange">) {
  return (
    <label className="field">
      <span className="muted small">{label}</span>
      <input
        key={value}
        defaultValue={value}
        placeholder="Paste, and press Enter"
        onKeyDown={(event) => {
          if (event.key === "Enter") onChange(event.currentTarget.value.trim());
        }}
      />
    </label>
  );
}
