import { Badge, Empty } from "../../shared/components";
import type { AuditRecord } from "../data/reports";
import { date, MISSING } from "../text/format";
import { Table, type Column } from "./Table";

const COLUMNS: Column<AuditRecord>[] = [
  { title: "Time", cell: (row) => date(row.at) },
  { title: "By", cell: (row) => row.by ?? MISSING },
  {
    title: "Change",
    className: "wrap",
    cell: (row) => (
      <>
        {row.action}
        {row.rejection && (
          <p className="muted">
            <Badge tone="bad">rejected</Badge> {row.rejection}
          </p>
        )}
      </>
    ),
  },
];

export function Audit({ records }: { records: AuditRecord[] }) {
  if (records.length === 0) return <Empty title="No recent changes" />;
  return <Table label="Changes" rows={records.toReversed()} columns={COLUMNS} />;
}
