import { useState } from "react";
import { Card, Empty } from "../../shared/components";
import type { Spec, Stage } from "../data/reports";
import { duration } from "../text/format";
import { Swatch } from "../widgets/small";
import { figure, Table, type Column } from "../widgets/Table";

const PARTS = [
  { field: "queue_ms", label: "Queue", color: "queue" },
  { field: "window_ms", label: "Batch window", color: "batch" },
  { field: "work_ms", label: "Worker", color: "worker" },
] as const;

/** In a longer table, the stages with the most time come first. */
const MAX_IN_ORDER = 6;

const timeOf = ({ load }: Stage) => load?.latency_ms ?? 0;
const longestOf = (stages: Stage[]) => Math.max(...stages.map(timeOf));

/** Keeps the last times while the pipeline is idle, so that those of a single request can be read. */
export function TimeBars({ spec, current }: { spec: Spec; current: Stage[] }) {
  const [stages, setStages] = useState(current);
  if (stages !== current && (longestOf(current) > 0 || longestOf(stages) === 0)) setStages(current);
  const longest = longestOf(stages);
  if (longest === 0) {
    return (
      <Card title="Where the time goes">
        {stages.some(({ load, ready }) => ready > 0 && !load) ? (
          <Empty title="No figures yet">
            They arrive a few seconds after a start. Gateways and agents of earlier releases send none.
          </Empty>
        ) : (
          <Empty title="No request has finished in the last 5 seconds">
            <p>
              Send some requests, for example with <code>mosectl bench</code>.
            </p>
          </Empty>
        )}
      </Card>
    );
  }
  const isCaller = (stage: Stage) => spec.stages.some(({ name, calls }) => name === stage.name && calls);
  const columns: Column<Stage>[] = [
    {
      title: "Stage",
      cell: (stage) => (
        <>
          {stage.name} {isCaller(stage) && <span className="muted small">with its calls</span>}
        </>
      ),
    },
    { title: "Mean time of a request", cell: (stage) => <Bar stage={stage} longest={longest} /> },
    ...PARTS.map(({ field, label }) => figure<Stage>(label, duration, ({ load }) => load?.[field])),
    figure("Total", duration, ({ load }) => load?.latency_ms),
  ];
  const rows = stages.length > MAX_IN_ORDER ? stages.toSorted((a, b) => timeOf(b) - timeOf(a)) : stages;
  const legend = (
    <div className="legend">
      {stages !== current && <strong>From earlier requests</strong>}
      {PARTS.map(({ label, color }) => (
        <span key={label}>
          <Swatch color={color} />
          {label}
        </span>
      ))}
    </div>
  );
  return (
    <Card title="Where the time goes" actions={legend}>
      <Table label="Times of the stages" rows={rows} columns={columns} />
    </Card>
  );
}

function Bar({ stage: { load }, longest }: { stage: Stage; longest: number }) {
  return (
    <div className="track time-bar">
      {PARTS.map(({ field, color }) => (
        <span
          key={field}
          style={{ width: `${(100 * (load?.[field] ?? 0)) / longest}%`, background: `var(--${color})` }}
        />
      ))}
    </div>
  );
}
