import { LoaderCircle } from "lucide-react";

const LONG_MILLIS = 5000;

export function Waiting({ elapsed }: { elapsed: number }) {
  return (
    <p className="row muted">
      <LoaderCircle className="spin" />
      {elapsed < LONG_MILLIS
        ? "Waiting…"
        : `Waiting for ${Math.floor(elapsed / 1000)} s. The model may be busy or starting.`}
    </p>
  );
}
