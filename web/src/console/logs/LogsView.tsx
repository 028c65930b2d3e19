import { X } from "lucide-react";
import { Empty } from "../../shared/components";
import { pipelinePath } from "../data/client";
import { useCluster } from "../data/cluster";
import { SLOW_MS, usePolled } from "../data/polling";
import type { Pipeline } from "../data/reports";
import { href, withQuery, type Query } from "../data/route";
import { Choice, Entry } from "../widgets/Choice";
import { Title } from "../widgets/small";
import { Lines } from "./Lines";
import "./logs.css";

const show = (query: Query) => location.replace(href("logs", query));

export function LogsView({ query }: { query: Query }) {
  const names = useCluster().overview.pipelines.map(({ name }) => name);
  const { pipeline = names.length === 1 ? names[0] : undefined, request, replica } = query;
  const path = withQuery("logs", { ...query, pipeline, follow: "true" });
  return (
    <>
      <Title text="Logs">
        {pipeline && (
          <a className="name end" href={href(pipelinePath(pipeline))}>
            Status of {pipeline}
          </a>
        )}
      </Title>
      <div className="row filters">
        <Choice
          label="Pipeline"
          none={request ? "All" : "Choose…"}
          value={pipeline}
          options={names}
          onChange={(chosen) => show({ pipeline: chosen, request })}
        />
        {pipeline && <PipelineFilters pipeline={pipeline} query={{ ...query, pipeline }} />}
        <Choice
          label="Since"
          none="Latest lines"
          value={query.since}
          options={["5m", "1h", "24h"]}
          onChange={(since) => show({ ...query, since })}
        />
        <Entry label="Request or job ID" value={request} onChange={(id) => show({ ...query, request: id })} />
        {replica && (
          <button type="button" title="Show all replicas" onClick={() => show({ ...query, replica: "" })}>
            Replica {replica} <X />
          </button>
        )}
      </div>
      {pipeline || request ? (
        <Lines key={path} path={path} />
      ) : (
        <div className="card">
          <Empty title="Choose a pipeline or a request">
            <p>
              The ID of a request is in the header <code>x-request-id</code> of its response.
            </p>
          </Empty>
        </div>
      )}
    </>
  );
}

function PipelineFilters({ pipeline, query }: { pipeline: string; query: Query }) {
  const { revisions = [], history = [] } = usePolled<Pipeline>(pipelinePath(pipeline), SLOW_MS).data ?? {};
  return (
    <>
      <Choice
        label="Stage"
        value={query.stage}
        options={revisions.flatMap(({ stages }) => stages.map(({ name }) => name))}
        onChange={(stage) => show({ ...query, stage, replica: "" })}
      />
      <Choice
        label="Revision"
        value={query.revision}
        options={history.map(({ revision }) => String(revision)).reverse()}
        onChange={(revision) => show({ ...query, revision })}
      />
    </>
  );
}
