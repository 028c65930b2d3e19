import { Download } from "lucide-react";
import { CopyButton } from "../../shared/Code";
import { Badge, Card, Empty } from "../../shared/components";
import { fileName } from "../values/media";
import { Preview } from "../values/Preview";
import { duration, size } from "../values/units";
import type { Exchange } from "./exchange";
import { Failure } from "./Failure";
import { textOf, type Part } from "./parts";
import { Text } from "./Text";
import { Waiting } from "./Waiting";

const MAX_PARTS = 200;
const MAX_PART_CHARACTERS = 1000;

export function ResponseCard({ exchange }: { exchange?: Exchange }) {
  if (!exchange) {
    return (
      <Card title="Response">
        <Empty title="Nothing sent yet">
          Send a request to see its result, and the time that it spent in each stage.
        </Empty>
      </Card>
    );
  }
  const { head, state, parts } = exchange;
  return (
    <Card title="Response" actions={<Summary {...exchange} />}>
      {head?.ok && (parts.length ? <Parts parts={parts} /> : <Result {...exchange} />)}
      {state === "running" && <Waiting elapsed={exchange.bytes ? 0 : exchange.elapsed} />}
      <Failure exchange={exchange} />
      {head && (
        <details>
          <summary>Response headers</summary>
          <pre>{[...head.headers].map((header) => header.join(": ")).join("\n")}</pre>
        </details>
      )}
    </Card>
  );
}

function Summary({ head, state, elapsed, bytes, body, content, mime }: Exchange) {
  return (
    <>
      <span className="row" role="status" data-state={state}>
        {head && (
          <Badge tone={head.ok ? "good" : "bad"}>
            {head.status} {head.statusText}
          </Badge>
        )}
        {state === "stopped" && <Badge tone="warn">Stopped</Badge>}
      </span>
      <span className="muted small figures">
        {duration(elapsed)} · {size(bytes)}
      </span>
      {content?.text && <CopyButton text={content.text} label="Copy the response" />}
      {body && bytes > 0 && (
        <button
          type="button"
          className="quiet"
          aria-label="Download"
          title="Download"
          onClick={() => download(body, fileName(content?.mime ?? mime))}
        >
          <Download />
        </button>
      )}
    </>
  );
}

function Result({ content, text: partial, bytes }: Exchange) {
  const text = content?.text ?? partial;
  return (
    <>
      {content?.media.map((blob, index) => (
        <Preview key={index} blob={blob} label={`Result ${index + 1}`} />
      ))}
      {text && <Text text={text} isJson={content?.isDecoded} />}
      {content && !text && !content.media.length && (
        <p className="muted">{bytes ? "The body is binary data. Download it to open it." : "The body is empty."}</p>
      )}
    </>
  );
}

function Parts({ parts }: { parts: Part[] }) {
  const text = parts.map(textOf).join("");
  const first = Math.max(0, parts.length - MAX_PARTS);
  return (
    <>
      {text && <Text text={text} />}
      <p className="muted small">
        {first
          ? `The last ${MAX_PARTS} of ${parts.length} parts`
          : parts.length === 1
            ? "1 part"
            : `${parts.length} parts`}
        , the first after {duration(parts[0]?.time ?? 0)}
      </p>
      <div className="parts follow" tabIndex={0}>
        <ol>
          {parts.slice(first).map(({ time, event, data }, index) => (
            <li key={first + index}>
              <span className="muted small figures">{duration(time)}</span>
              <pre>
                {event && <Badge>{event}</Badge>}
                {data.slice(0, MAX_PART_CHARACTERS)}
                {data.length > MAX_PART_CHARACTERS && "…"}
              </pre>
            </li>
          ))}
        </ol>
      </div>
    </>
  );
}

function download(body: Blob, name: string) {
  const href = URL.createObjectURL(body);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
