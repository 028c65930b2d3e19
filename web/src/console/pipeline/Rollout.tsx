import { Card } from "../../shared/components";
import { ActionButton } from "../actions/ActionButton";
import { abort, promote, setWeight } from "../actions/actions";
import type { Revision } from "../data/reports";
import { count, duration, percent, rate } from "../text/format";
import { Prose } from "../text/Prose";
import { Meter } from "../widgets/small";
import { State } from "../widgets/State";
import { figure, Table, type Column } from "../widgets/Table";

const COLUMNS: Column<Revision>[] = [
  { title: "Revision", cell: (row) => row.revision },
  { title: "Phase", cell: (row) => <State name={row.phase} /> },
  { title: "Weight", className: "wrap", cell: (row) => <Meter share={row.weight / 100} text={percent(row.weight)} /> },
  {
    title: "Ready",
    className: "wrap",
    cell: (row) => row.stages.map(({ name, ready, replicas }) => `${name} ${ready}/${replicas}`).join(", "),
  },
  figure("Rate", rate, (row) => row.load?.rate),
  figure("Median", duration, (row) => row.load?.p50_ms),
  figure("p99", duration, (row) => row.load?.p99_ms),
  figure("Requests", count, (row) => (row.traffic_in_rollout ?? row.traffic).requests),
  figure("Errors", count, (row) => (row.traffic_in_rollout ?? row.traffic).errors),
];

/** Compares the revision that is rolling out, if there is one, with the serving revision. */
export function Rollout({ revisions }: { revisions: Revision[] }) {
  const next = revisions.findLast(({ phase }) => ["starting", "canary", "rolling"].includes(phase));
  if (!next) return null;
  const serving = revisions.find(({ phase }) => phase === "serving");
  const buttons = (
    <>
      <ActionButton action={abort(next)} className="danger" />
      {next.phase === "canary" && (
        <>
          <ActionButton action={setWeight(next, next.weight)} />
          <ActionButton action={promote(next, serving?.stages ?? [])} className="primary" />
        </>
      )}
    </>
  );
  return (
    <Card title={`Rollout of revision ${next.revision}`} actions={buttons}>
      {next.waits_for && (
        <p className="muted">
          It waits for <Prose>{next.waits_for.replace(/mosectl .*/, "`$&`")}</Prose>
        </p>
      )}
      <Table label="Revisions" rows={revisions.filter((each) => each === next || each === serving)} columns={COLUMNS} />
    </Card>
  );
}
