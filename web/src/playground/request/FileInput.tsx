import { Upload, X } from "lucide-react";
import { Preview } from "../values/Preview";
import { size } from "../values/units";

interface Props {
  id?: string;
  label: string;
  files: File[];
  isMultiple?: boolean;
  onChange: (files: File[]) => void;
}

/** The invisible input covers its box, so that the browser handles clicks, keys and drops. */
export function FileInput({ id, label, files, isMultiple = false, onChange }: Props) {
  function take(input: HTMLInputElement) {
    if (input.files?.length) onChange([...(isMultiple ? files : []), ...input.files]);
    input.value = ""; // allows the same file again
  }
  return (
    <div className="files">
      {files.map((file, index) => (
        <figure key={index}>
          <Preview blob={file} label={`Preview of ${file.name}`} />
          <figcaption className="row">
            {file.name} <span className="muted small">{size(file.size)}</span>
            <button
              type="button"
              className="quiet end"
              aria-label={`Remove ${file.name}`}
              onClick={() => onChange(files.toSpliced(index, 1))}
            >
              <X />
            </button>
          </figcaption>
        </figure>
      ))}
      <div className="drop">
        <Upload /> Choose, drop or paste {files.length ? "another" : "a"} file
        <input id={id} type="file" aria-label={label} multiple={isMultiple} onChange={(event) => take(event.target)} />
      </div>
    </div>
  );
}
