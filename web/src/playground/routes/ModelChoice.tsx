import { useId } from "react";

export function ModelChoice({
  models,
  model,
  onChange,
}: {
  models?: string[];
  model?: string;
  onChange: (model: string) => void;
}) {
  const id = useId();
  if (!models?.length) return null;
  return (
    <div className="field">
      <label htmlFor={id}>Model</label>
      <select id={id} value={model} onChange={(event) => onChange(event.target.value)}>
        {models.map((name) => (
          <option key={name}>{name}</option>
        ))}
      </select>
    </div>
  );
}
