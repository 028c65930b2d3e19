import { useCallback, useState } from "react";
import { isMedia } from "./media";

/** Shows an image or a player, and nothing for other types. */
export function Preview({ blob, label }: { blob: Blob; label: string }) {
  const [broken, setBroken] = useState<Blob>();
  const attach = useCallback(
    (element: HTMLImageElement | HTMLMediaElement | null) => {
      if (!element) return;
      const url = URL.createObjectURL(blob);
      element.src = url;
      return () => URL.revokeObjectURL(url);
    },
    [blob],
  );
  if (!isMedia(blob.type)) return null;
  if (broken === blob) return <p className="muted">The browser cannot decode this file as {blob.type}.</p>;
  const common = { className: "media", ref: attach, onError: () => setBroken(blob) };
  if (blob.type.startsWith("image/")) return <img alt={label} {...common} />;
  const Player = blob.type.startsWith("audio/") ? "audio" : "video";
  return <Player controls aria-label={label} {...common} />;
}
