import { Check, Copy } from "lucide-react";
import { useState } from "react";

/** A block of code, with a button that copies it. */
export function Code({ children }: { children: string }) {
  return (
    <div className="code">
      <pre>{children}</pre>
      <CopyButton text={children} />
    </div>
  );
}

export function CopyButton({ text, label = "Copy" }: { text: string; label?: string }) {
  const [copied, setCopied] = useState<string>();
  const name = copied === text ? "Copied" : label;
  return (
    <button
      type="button"
      className="quiet"
      aria-label={name}
      title={name}
      onBlur={() => setCopied(undefined)}
      onClick={() => void copy(text).then(() => setCopied(text))}
    >
      {copied === text ? <Check /> : <Copy />}
    </button>
  );
}

async function copy(text: string): Promise<void> {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    const write = (event: ClipboardEvent) => {
      event.clipboardData?.setData("text/plain", text);
      event.preventDefault();
    };
    document.addEventListener("copy", write);
    // eslint-disable-next-line @typescript-eslint/no-deprecated -- Pages without TLS have no `navigator.clipboard`.
    document.execCommand("copy");
    document.removeEventListener("copy", write);
  }
}
