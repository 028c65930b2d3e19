import { useEffect } from "react";

/** Receives a file that the user pastes, or drops beside an input. The browser would leave the page to show it. */
export function useIncomingFile(receive: ((file: File) => void) | undefined): void {
  useEffect(() => {
    const stop = new AbortController();
    function handle(event: Event, data: DataTransfer | null) {
      if (!data?.types.includes("Files")) return;
      event.preventDefault();
      if (data.files[0]) receive?.(data.files[0]);
    }
    function drag(event: DragEvent) {
      if (!(event.target instanceof HTMLInputElement && event.target.type === "file"))
        handle(event, event.dataTransfer);
    }
    function paste(event: ClipboardEvent) {
      // Office programs add a picture to the text that they copy.
      const isText =
        event.target instanceof Element &&
        event.target.matches(":read-write") &&
        event.clipboardData?.types.includes("text/plain");
      if (!isText) handle(event, event.clipboardData);
    }
    if (receive) {
      addEventListener("dragover", drag, { signal: stop.signal });
      addEventListener("drop", drag, { signal: stop.signal });
      document.addEventListener("paste", paste, { signal: stop.signal });
    }
    return () => stop.abort();
  }, [receive]);
}
