import { Card, Empty } from "../../shared/components";
import { ActionButton } from "../actions/ActionButton";
import { rollBack } from "../actions/actions";
import { pipelinePath } from "../data/client";
import { SLOW_MS, usePolled } from "../data/polling";
import type { Decision, Deployment, Pipeline } from "../data/reports";
import { date, MISSING } from "../text/format";
import { Prose } from "../text/Prose";
import { Audit } from "../widgets/Audit";
import { Loaded } from "../widgets/Loaded";
import { State } from "../widgets/State";
import { Table, type Column } from "../widgets/Table";
import { Reason } from "./Reason";

const DECISIONS: Column<Decision>[] = [
  { title: "Time", cell: (row) => date(row.at) },
  { title: "Revision", cell: (row) => row.revision },
  { title: "Activity", cell: (row) => <State name={row.activity} /> },
  { title: "Replicas", cell: (row) => row.replicas.join(", ") },
  { title: "Reason", className: "wrap", cell: (row) => <Reason text={row.reason} /> },
];

export function History({ pipeline: { name, history, events } }: { pipeline: Pipeline }) {
  const decisions = usePolled<Decision[]>(`${pipelinePath(name)}/scaling`, SLOW_MS);
  const columns: Column<Deployment>[] = [
    {
      title: "Revision",
      cell: (row) => (
        <>
          {row.revision} {row.rollback_of && <span className="muted">rollback to {row.rollback_of}</span>}
        </>
      ),
    },
    { title: "Outcome", cell: (row) => <State name={row.outcome} /> },
    { title: "Deployed", cell: (row) => date(row.at) },
    { title: "By", cell: (row) => row.by ?? MISSING },
    {
      title: "Details",
      className: "wrap",
      cell: ({ outcome, revision, reason }) =>
        outcome === "replaced" ? (
          <ActionButton action={rollBack({ name, revision })} />
        ) : (
          reason && <Reason text={reason} />
        ),
    },
  ];
  return (
    <>
      <Card title="Deployments">
        <Table label="Deployments" rows={history.toReversed()} columns={columns} rowKey={(row) => row.revision} />
      </Card>
      <Card title="Autoscaling">
        <Loaded from={decisions}>
          {(rows) =>
            rows.length > 0 ? (
              <Table label="Decisions" rows={rows.toReversed()} columns={DECISIONS} limit={10} />
            ) : (
              <Empty title="No decisions">
                <Prose>Only pipelines with `idle_timeout` or `max_replicas` scale by themselves.</Prose>
              </Empty>
            )
          }
        </Loaded>
      </Card>
      <Card title="Changes">
        <Audit records={events} />
      </Card>
    </>
  );
}
