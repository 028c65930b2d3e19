import { Card, Empty, Notice } from "../../shared/components";
import { useCluster } from "../data/cluster";
import { SLOW_MS, usePolled } from "../data/polling";
import { href, withQuery, type Query } from "../data/route";
import { date, MISSING, size } from "../text/format";
import { Choice, Entry } from "../widgets/Choice";
import { Loaded } from "../widgets/Loaded";
import { Title } from "../widgets/small";
import { State } from "../widgets/State";
import { figure, Table, type Column } from "../widgets/Table";
import { progressOf, type ErrorGroup, type Item, type List } from "./items";
import { Changes, Errors } from "./parts";

const STATES = ["queued", "running", "succeeded", "failed", "cancelled"];
const KINDS = { job: "Single jobs", batch: "Batches", file: "Uploaded files" };
const COLUMNS: Column<Item>[] = [
  {
    title: "ID",
    cell: ({ id }) => (
      <a className="name" title={id} href={href(`jobs/${id}`)}>
        {id.slice(0, 20)}…
      </a>
    ),
  },
  { title: "State", cell: ({ state }) => (state ? <State name={state} /> : MISSING) },
  { title: "Pipeline", cell: (row) => row.pipelines.join(", ") || MISSING },
  { title: "Route", cell: (row) => row.route ?? MISSING },
  { title: "Created", cell: (row) => date(row.created_unix_ms) },
  figure("Size", size, (row) => row.bytes),
  { title: "Detail", className: "wrap", cell: (row) => row.error ?? progressOf(row) ?? row.name },
];

export function JobsView({ query: { pipeline, route, state, error } }: { query: Query }) {
  const filters = { pipeline, route, state, error };
  const names = useCluster().overview.pipelines.map(({ name }) => name);
  // A search for a rare state reads all jobs, and one for a rare error also reads their responses.
  const intervalMs = error ? 6 * SLOW_MS : SLOW_MS;
  const list = usePolled<List>(withQuery("jobs/list", filters), intervalMs);
  const failures = usePolled<{ errors: ErrorGroup[]; has_more: boolean; repeating: number }>(
    withQuery("jobs/errors", filters),
    intervalMs,
  );
  const { items = [], bytes = null, max_bytes: limit = null } = list.data ?? {};
  const set = (name: string) => (value: string) => location.replace(href("jobs", { ...filters, [name]: value }));
  return (
    <>
      <Title text="Jobs">
        {bytes !== null && (
          <span className="muted end">
            The store holds {size(bytes)} of {size(limit)}
          </span>
        )}
      </Title>
      {bytes !== null && limit !== null && bytes >= limit && (
        <Notice tone="warn" title="The store is full">
          Delete finished work, so that it takes new jobs.
        </Notice>
      )}
      {!!failures.data?.repeating && (
        <Notice tone="warn" title={`${failures.data.repeating} of the running jobs failed and will run again`}>
          Until they end, their errors are only in <a href={href("logs", { pipeline })}>the logs</a>.
        </Notice>
      )}
      <div className="row filters">
        <Choice
          label="Pipeline"
          value={pipeline}
          options={[...names, ...items.flatMap((item) => item.pipelines)]}
          onChange={set("pipeline")}
        />
        <Choice
          label="Route"
          value={route}
          options={items.flatMap((item) => item.route ?? [])}
          onChange={set("route")}
        />
        <Choice label="State" value={state} options={STATES} onChange={set("state")} />
        <Entry label="Error contains" value={error} onChange={set("error")} />
        <Entry label="Open an ID" onChange={(id) => location.assign(href(`jobs/${encodeURIComponent(id)}`))} />
      </div>
      {!list.error && (
        <Loaded from={failures}>
          {({ errors, has_more }) =>
            errors.length > 0 && (
              <Card title={has_more ? "Newest failures by error" : "Failures by error"}>
                <Errors groups={errors} filters={filters} />
              </Card>
            )
          }
        </Loaded>
      )}
      <Loaded from={list}>{(data) => <Tables list={data} filters={filters} />}</Loaded>
    </>
  );
}

function Tables({ list, filters }: { list: List; filters: Query }) {
  if (list.items.length === 0) {
    return (
      <div className="card">
        <Empty title="No jobs, batches or files were found" />
      </div>
    );
  }
  return (
    <>
      {Object.entries(KINDS).map(([kind, title]) => {
        const rows = list.items.filter((item) => item.kind === kind);
        return (
          rows.length > 0 && (
            <Card key={kind} title={title} actions={<Changes items={rows} query={{ kind, ...filters }} />}>
              <Table label={title} rows={rows} columns={COLUMNS} rowKey={({ id }) => id} limit={10} />
            </Card>
          )
        );
      })}
      {list.has_more && <p className="muted">Older work is not shown, but the buttons also change it.</p>}
    </>
  );
}
