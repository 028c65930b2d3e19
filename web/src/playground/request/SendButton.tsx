import { SendHorizontal, Square } from "lucide-react";

/** One button sends and stops, so that it keeps the focus. */
export function SendButton({
  isRunning,
  onSend,
  onStop,
  stopLabel = "Stop",
}: {
  isRunning: boolean;
  onSend: () => void;
  onStop: () => void;
  stopLabel?: string;
}) {
  return (
    <button type="button" className={isRunning ? "send" : "send primary"} onClick={isRunning ? onStop : onSend}>
      {isRunning ? <Square /> : <SendHorizontal />}
      {isRunning ? stopLabel : "Send"}
    </button>
  );
}
