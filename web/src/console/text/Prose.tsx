/** A message of `mosectl`, in which backticks enclose settings and commands. */
export function Prose({ children }: { children: string }) {
  const parts = children.split(/`([^`\n]+)`/);
  return (
    <span className="prose">{parts.map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part))}</span>
  );
}
