import { SendHorizontal, Square } from "lucide-react";

/** One button sends and stops, so that it keeps the focus. */
export function SendButton({
  isRunning,
  onSend,
  onStop,
}: {
  isRunning: boolean;
  onSend: () => void;
  onStop: () => void;
}) {
  return (
    <button type="button" className={isRunning ? "send" : "send primary"} onClick={isRunning ? onStop : onSend}>
      {isRunning ? <Square /> : <SendHorizontal />}
      {isRunning ? "Stop" : "Send"}
    </button>
  );
}
