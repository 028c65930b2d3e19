import { Pause, Play } from "lucide-react";
import { memo, useLayoutEffect, useRef, useState } from "react";
import { CopyButton } from "../../shared/Code";
import { Badge, Card, Empty, Notice } from "../../shared/components";
import { clock, matches, plural, size } from "../text/format";
import { Prose } from "../text/Prose";
import { Search } from "../widgets/small";
import { MAX_LINES, shorten, type Line } from "./log";
import { useLog } from "./useLog";

/** Drawing all lines of a busy worker would make the page slow. */
const DRAWN_LINES = 500;

export function Lines({ path }: { path: string }) {
  const [isPaused, setPaused] = useState(false);
  const [search, setSearch] = useState("");
  const log = useLog(path, isPaused);
  const lines = search ? log.lines.filter((line) => matches(search, [line.display, line.stage, line.node])) : log.lines;
  const title = (
    <span className="row">
      {lines.length === MAX_LINES && "Last "}
      {plural(lines.length, "line")}
      {isPaused ? <Badge>paused</Badge> : log.isCaughtUp && !log.error && <Badge tone="good">live</Badge>}
    </span>
  );
  const tools = (
    <>
      <Search label="Find in these lines" onChange={setSearch} />
      <button type="button" onClick={() => setPaused(!isPaused)}>
        {isPaused ? <Play /> : <Pause />}
        {isPaused ? "Resume" : "Pause"}
      </button>
      <CopyButton label="Copy these lines" text={lines.map((line) => line.display).join("\n")} />
    </>
  );
  return (
    <Card title={title} actions={tools}>
      {log.error && (
        <Notice tone="bad">
          <Prose>{log.error}</Prose>
        </Notice>
      )}
      {log.problems.map((problem) => (
        <Notice key={problem} tone="warn">
          {problem}
        </Notice>
      ))}
      {lines.length > 0 && <Scroller lines={lines} />}
      {lines.length === 0 &&
        !log.error &&
        (log.isCaughtUp ? (
          <Empty title="No matching lines yet">The output of workers appears here as they write it.</Empty>
        ) : (
          <p className="empty" aria-busy>
            Loading…
          </p>
        ))}
    </Card>
  );
}

/** Keeps the newest line in view, unless the user has scrolled up. */
function Scroller({ lines }: { lines: Line[] }) {
  const box = useRef<HTMLDivElement>(null);
  const isAtEnd = useRef(true);
  const [limit, setLimit] = useState(DRAWN_LINES);
  useLayoutEffect(() => {
    if (isAtEnd.current) box.current?.scrollTo(0, box.current.scrollHeight);
  }, [lines]);
  return (
    <div
      ref={box}
      className="log mono"
      role="log"
      aria-label="Lines"
      aria-live="off"
      tabIndex={0}
      onScroll={({ currentTarget: { scrollHeight, scrollTop, clientHeight } }) => {
        isAtEnd.current = scrollHeight - scrollTop - clientHeight < 40;
      }}
    >
      {lines.length > limit && (
        <button type="button" className="quiet" onClick={() => setLimit(MAX_LINES)}>
          Show {plural(lines.length - limit, "earlier line")}
        </button>
      )}
      {lines.slice(-limit).map((line) => (
        <Row key={line.id} line={line} />
      ))}
    </div>
  );
}

const Row = memo(function Row({ line }: { line: Line }) {
  const { text, source } = shorten(line);
  const isError = /^(ERROR|CRITICAL|Traceback|[\w.]+(Error|Exception):)/m.test(text);
  return (
    <div className={isError ? "bad" : line.stream === "agent" ? "plain" : undefined}>
      <time title={line.at}>{clock(line.at)}</time>
      <span className="clip" title={`${line.stage} of ${line.pipeline}, revision ${line.revision}, on ${line.node}`}>
        {line.stage} {line.replica}
        {line.rank !== undefined && ` rank ${line.rank}`}
      </span>
      <pre title={source}>
        {line.lost > 0 && <Badge tone="warn">{plural(line.lost, "earlier line")} lost</Badge>}
        {text}
        {line.cut_bytes > 0 && <Badge tone="warn">{size(line.cut_bytes)} cut off</Badge>}
      </pre>
    </div>
  );
});
