import { Code } from "../../shared/Code";
import { Card, Empty } from "../../shared/components";
import { useCluster } from "../data/cluster";
import { SLOW_MS, usePolled } from "../data/polling";
import type { ApiKey, AuditRecord } from "../data/reports";
import { setToken } from "../data/token";
import { isAboutAccess } from "../overview/findings";
import { date, MISSING } from "../text/format";
import { Audit } from "../widgets/Audit";
import { Loaded } from "../widgets/Loaded";
import { Facts, Title } from "../widgets/small";
import { State } from "../widgets/State";
import { Table, type Column } from "../widgets/Table";
import { Warnings } from "../widgets/Warnings";

const KEYS: Column<ApiKey>[] = [
  { title: "Name", cell: (row) => row.name },
  { title: "State", cell: (row) => <State name={row.state} /> },
  { title: "Pipelines", className: "wrap", cell: (row) => row.pipelines?.join(", ") ?? "all" },
  { title: "Rate", cell: (row) => row.rate ?? "no limit" },
  { title: "Parallel", cell: (row) => row.parallel ?? "no limit" },
  { title: "Tokens", cell: (row) => row.tokens ?? "no limit" },
  { title: "Jobs of", className: "wrap", cell: (row) => row.jobs_of ?? MISSING },
  { title: "Expires", cell: (row) => (row.expires ? date(row.expires) : "never") },
  { title: "Created by", cell: (row) => row.created_by ?? MISSING },
];

export function AccessView() {
  const { session, overview } = useCluster();
  const identity = usePolled<{ expires: string }>("whoami", SLOW_MS);
  const keys = usePolled<ApiKey[]>("keys", SLOW_MS);
  const audit = usePolled<AuditRecord[]>("audit?limit=500", SLOW_MS);
  return (
    <>
      <Title text="Access" />
      <Warnings select={isAboutAccess} />
      <Card
        title="Identity of this console"
        actions={
          <button type="button" onClick={() => setToken("")}>
            Sign out
          </button>
        }
      >
        <Facts
          facts={{
            Name: session.name,
            Role: session.role,
            Pipelines: session.pipelines ?? "all",
            Cluster: overview.cluster,
            Expires: date(identity.data?.expires),
          }}
        />
        <p className="muted">
          {session.can_deploy ? (
            "Everyone with the link acts as this identity, and the audit trail records its name."
          ) : (
            <>
              A viewer cannot change anything. To get buttons for rollouts and scaling, run <code>mosectl console</code>{" "}
              as a deployer or an admin.
            </>
          )}
        </p>
      </Card>
      <Card title="API keys">
        <Loaded from={keys}>
          {(rows) =>
            rows.length > 0 ? (
              <Table label="API keys" rows={rows} columns={KEYS} />
            ) : (
              <Empty title="No API keys">
                A key identifies a client, and can limit its rate.<Code>mosectl key create --name app</Code>
              </Empty>
            )
          }
        </Loaded>
      </Card>
      <Card title="Audit trail">
        <Loaded from={audit}>{(records) => <Audit records={records} />}</Loaded>
      </Card>
    </>
  );
}
