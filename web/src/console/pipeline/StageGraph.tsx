import { useEffect, useMemo, useRef, useSyncExternalStore } from "react";
import { Badge, Card } from "../../shared/components";
import type { Revision, Spec, Stage } from "../data/reports";
import { allAdvice } from "../overview/findings";
import { duration, plural, rate, share, tenths } from "../text/format";
import { Facts, Meter } from "../widgets/small";
import { useLimit } from "../widgets/useLimit";
import { curve, MAX_PATHS, place, routeName, type Box, type Layout } from "./layout";

const NARROW = matchMedia("(max-width: 760px)");

export function StageGraph({ spec, revision }: { spec: Spec; revision: Revision }) {
  const direction = useSyncExternalStore(subscribe, () => (NARROW.matches ? "TB" : "LR"));
  const layout = useMemo(() => place(spec, direction), [spec, direction]);
  const frame = useRef<HTMLDivElement>(null);
  const limits = allAdvice(revision.advice).map(({ stage }) => stage);
  const limit = limits[0];
  useEffect(() => {
    if (frame.current) centerLimit(frame.current);
  }, [limit, direction]);
  const legend = (
    <div className="legend">
      {layout.edges.some((edge) => edge.isCall) && <span>Dashed arrows are calls.</span>}
      <span>
        {plural(spec.stages.length, "stage")} of revision {revision.revision}, last 5 seconds
      </span>
    </div>
  );
  return (
    <Card title="Stages" actions={legend}>
      <p className="sr-only">{describe(spec)}</p>
      <div ref={frame} className="graph" role="group" aria-label="Graph of the stages" tabIndex={0}>
        <div style={{ width: layout.width, height: layout.height }}>
          <Arrows layout={layout} />
          {layout.entries.map(({ paths, box }, index) => (
            <div key={index} className="entry mono" style={box} title={paths.join("\n")}>
              {paths.slice(0, MAX_PATHS).map((path) => (
                <p key={path} className="clip">
                  {path}
                </p>
              ))}
              {paths.length > MAX_PATHS && <p>{paths.length - MAX_PATHS} more</p>}
            </div>
          ))}
          {revision.stages.map((stage, index) => (
            <StageBox key={stage.name} stage={stage} box={layout.stages[index]} isLimit={limits.includes(stage.name)} />
          ))}
        </div>
      </div>
      <Routes spec={spec} />
      {revision.images?.map(({ stage, image, image_secret }) => (
        <p key={stage} className="muted small" style={{ overflowWrap: "anywhere" }}>
          Image of {stage}: <span className="mono">{image}</span>
          {image_secret && `, with the secret ${image_secret}`}
        </p>
      ))}
      {revision.stages
        .filter(({ load }) => load?.late || load?.expired)
        .map(({ name, load }) => (
          <p key={name} className="losses small">
            <Badge tone="warn">Too late</Badge> {name} finishes {share(load?.late ?? 0)} of its requests too late, and{" "}
            {rate(load?.expired)} expire in its queue.
          </p>
        ))}
      {revision.stages.map(
        ({ name, size_reason }) =>
          size_reason && (
            <p key={name} className="muted small">
              Autoscaling of {name}: {size_reason}
            </p>
          ),
      )}
    </Card>
  );
}

/** The graph shortens paths, and may have scrolled away from them. */
function Routes({ spec: { routes, stages } }: { spec: Spec }) {
  const lines = routes.map((route) =>
    [routeName(route), ...route.stages.map((index) => stages[index]?.name)].join(" → "),
  );
  const [shown, more] = useLimit([...new Set(lines)], 20);
  return (
    <div className="route-lines small" role="group" aria-label="Routes">
      {shown.map((line) => (
        <p key={line} className="mono">
          {line}
        </p>
      ))}
      {more}
    </div>
  );
}

/** Scrolls a large graph to the stage that limits it. `scrollIntoView` would also move the page. */
function centerLimit(frame: HTMLElement) {
  const stage = frame.querySelector<HTMLElement>(".limit");
  if (!stage) return;
  frame.scrollTo(
    stage.offsetLeft - (frame.clientWidth - stage.offsetWidth) / 2,
    stage.offsetTop - (frame.clientHeight - stage.offsetHeight) / 2,
  );
}

function Arrows({ layout }: { layout: Layout }) {
  return (
    <svg width={layout.width} height={layout.height} aria-hidden>
      <marker id="arrow" viewBox="0 0 8 8" refX={8} refY={4} markerWidth={6} markerHeight={6} orient="auto">
        <path d="M0,0 8,4 0,8z" />
      </marker>
      {layout.edges.map(({ isCall, points }, index) => (
        <path key={index} className={isCall ? "edge call" : "edge"} d={curve(points)} markerEnd="url(#arrow)" />
      ))}
    </svg>
  );
}

function StageBox({
  stage: { name, ready, replicas, load },
  box,
  isLimit,
}: {
  stage: Stage;
  box?: Box;
  isLimit: boolean;
}) {
  const tone = ready < replicas ? "warn" : "good";
  return (
    <div className={isLimit ? "stage limit" : "stage"} style={box}>
      <div className="row">
        <h3 className="clip" title={name}>
          {name}
        </h3>
        <Badge tone={replicas ? tone : "plain"}>
          {ready}/{replicas} ready
        </Badge>
      </div>
      <Facts
        facts={{
          Rate: rate(load?.rate),
          Latency: duration(load?.latency_ms),
          Queue: tenths(load?.queue),
          Batch: tenths(load?.batch),
        }}
      />
      <Meter label="Busy" share={load?.busy ?? 0} text={share(load?.busy)} />
    </div>
  );
}

/** Says the same as the dashed arrows, for screen readers. */
function describe({ stages }: Spec): string {
  const names = (indexes: number[]) => indexes.map((index) => stages[index]?.name).join(", ");
  return stages.flatMap(({ name, calls }) => (calls ? `${name} calls ${names(Object.values(calls))}.` : [])).join(" ");
}

function subscribe(listener: () => void) {
  NARROW.addEventListener("change", listener);
  return () => NARROW.removeEventListener("change", listener);
}
