import { Card, Empty } from "../../shared/components";
import type { PlacedReplica } from "../data/reports";
import { href } from "../data/route";
import { count, duration, MISSING, percent, size, summarize } from "../text/format";
import { NodeLink, PipelineLink } from "./small";
import { State } from "./State";
import { figure, Table, type Column } from "./Table";

const PLACES: Record<"node" | "pipeline", Column<PlacedReplica>> = {
  node: { title: "Node", cell: (row) => <NodeLink name={row.node} /> },
  pipeline: { title: "Pipeline", cell: (row) => <PipelineLink name={row.pipeline} /> },
};

export function Replicas({ rows, linkTo }: { rows: PlacedReplica[]; linkTo: keyof typeof PLACES }) {
  const columns: Column<PlacedReplica>[] = [
    {
      title: "Replica",
      cell: (row) => (
        <>
          {row.stage} <span className="muted">{row.replica}</span>
          {row.rank !== undefined && <span className="muted"> rank {row.rank}</span>}
        </>
      ),
    },
    PLACES[linkTo],
    { title: "Revision", cell: (row) => row.revision },
    { title: "State", className: "wrap", cell: (row) => <ReplicaState row={row} /> },
    { title: "Device", cell: (row) => (row.gpus.length > 0 ? `GPU ${row.gpus.join(", ")}` : MISSING) },
    figure("CPU", percent, (row) => row.cpu_percent),
    figure("Memory", size, (row) => row.memory),
    figure("Restarts", count, (row) => row.restarts),
    {
      title: "Output",
      className: "right",
      cell: (row) => (
        <a className="name" href={logsOf(row)}>
          Logs
        </a>
      ),
    },
  ];
  return (
    <Card title="Replicas">
      {rows.length > 0 ? (
        <Table label="Replicas" rows={rows} columns={columns} rowKey={(row) => logsOf(row) + row.node} />
      ) : (
        <Empty title="No replicas are running" />
      )}
    </Card>
  );
}

function logsOf({ pipeline, stage, revision, replica }: PlacedReplica): string {
  return href("logs", { pipeline, stage, revision: String(revision), replica: String(replica) });
}

function ReplicaState({ row }: { row: PlacedReplica }) {
  const { start, last_error } = row;
  const state = row.failing && row.state === "ready" ? "failing" : row.state;
  const detail = start?.last_line || (last_error && `Last error: ${summarize(last_error)}`);
  return (
    <>
      <State name={state} label={start ? `${start.phase} for ${duration(Math.max(start.seconds, 1) * 1000)}` : state} />
      {detail && <p className="muted small">{detail}</p>}
    </>
  );
}
