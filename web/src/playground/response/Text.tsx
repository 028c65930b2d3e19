import { MAX_CHARACTERS } from "./content";

export function Text({ text, isJson }: { text: string; isJson?: boolean }) {
  const shown = text.slice(0, MAX_CHARACTERS);
  return (
    <>
      <pre className="result" tabIndex={0}>
        {isJson ? highlight(shown) : shown}
      </pre>
      {shown !== text && <p className="muted small">This is only the start. The download has the whole body.</p>}
    </>
  );
}

function highlight(json: string) {
  return json.split(/("(?:[^"\\]|\\.)*"?:?)/).map((piece, index) =>
    index % 2 ? (
      <span key={index} className={piece.endsWith(":") ? "name" : "string"}>
        {piece}
      </span>
    ) : (
      piece
    ),
  );
}
