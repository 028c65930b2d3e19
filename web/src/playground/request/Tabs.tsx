export function Tabs<T extends string>({
  label,
  names,
  current,
  onChange,
}: {
  label: string;
  names: T[];
  current?: T;
  onChange: (name: T) => void;
}) {
  return (
    <div className="tabs" role="group" aria-label={label}>
      {names.map((name) => (
        <button key={name} type="button" aria-pressed={name === current} onClick={() => onChange(name)}>
          {name}
        </button>
      ))}
    </div>
  );
}
