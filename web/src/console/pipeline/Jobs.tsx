import { Card } from "../../shared/components";
import type { Backlog } from "../data/reports";
import { href } from "../data/route";
import { count } from "../text/format";
import { figure, Table, type Column } from "../widgets/Table";

const COLUMNS: Column<Backlog>[] = [
  { title: "Route", cell: ({ route, model }) => (model ? `${route} (${model})` : route) },
  figure("Queued", count, (row) => row.queued),
  figure("Running", count, (row) => row.running),
  figure("Repeating", count, (row) => row.repeating ?? 0),
];

/** The unfinished jobs of each route, including the lines of bulk work. */
export function Jobs({ pipeline, backlogs }: { pipeline: string; backlogs: Backlog[] }) {
  return (
    <Card title="Jobs" actions={<a href={href("jobs", { pipeline })}>Show jobs</a>}>
      <Table label="Unfinished jobs" rows={backlogs} columns={COLUMNS} />
    </Card>
  );
}
