import { useState } from "react";
import { Code } from "../../shared/Code";
import { Card, Empty } from "../../shared/components";
import { useCluster } from "../data/cluster";
import { served } from "../data/rows";
import type { PipelineRow } from "../data/summaries";
import { duration, matches, rate } from "../text/format";
import { PipelineLink, Search } from "../widgets/small";
import { PipelineState, pipelineState } from "../widgets/State";
import { figure, Table, type Column } from "../widgets/Table";

const COLUMNS: Column<PipelineRow>[] = [
  { title: "Pipeline", cell: (row) => <PipelineLink name={row.name} /> },
  { title: "State", cell: (row) => <PipelineState row={row} /> },
  {
    title: "Serves",
    className: "wrap",
    cell: (row) => (
      <code className="muted" title={[...row.models, ...row.routes].join("\n")}>
        {served(row)}
      </code>
    ),
  },
  { title: "Ready", className: "right", cell: (row) => `${row.ready}/${row.replicas}`, rank: (row) => row.ready },
  figure("Requests", rate, (row) => row.rate),
  figure("Errors", rate, (row) => row.error_rate),
  figure("4xx", rate, (row) => row.client_error_rate ?? (typeof row.rate === "number" ? 0 : null)),
  figure("p99", duration, (row) => row.p99_ms),
];

export function Pipelines() {
  const { overview, session } = useCluster();
  const [search, setSearch] = useState("");
  if (overview.pipelines.length === 0) {
    return (
      <Card title="Pipelines">
        <Empty title="No pipelines yet">
          {session.pipelines && <p>This identity sees only the pipelines {session.pipelines}.</p>}
          <p>Deploy a script or a manifest, and it appears here.</p>
          <Code>mosectl deploy server.py</Code>
        </Empty>
      </Card>
    );
  }
  const rows = overview.pipelines.filter((row) =>
    matches(search, [row.name, pipelineState(row), row.rollout?.phase ?? "", ...row.routes, ...row.models]),
  );
  return (
    <Card title="Pipelines" actions={<Search label="Find a pipeline" onChange={setSearch} />}>
      {rows.length > 0 ? (
        <Table label="Pipelines" rows={rows} columns={COLUMNS} rowKey={(row) => row.name} limit={50} />
      ) : (
        <Empty title="No pipeline matches">Search for a name, a state, a route or a model.</Empty>
      )}
    </Card>
  );
}
