import { ExternalLink } from "lucide-react";
import { Empty } from "../../shared/components";
import { ActionButton } from "../actions/ActionButton";
import { restart, scale } from "../actions/actions";
import { Charts } from "../charts/Charts";
import { PIPELINE_CHARTS } from "../charts/specs";
import { pipelinePath } from "../data/client";
import { useCluster } from "../data/cluster";
import { usePolled } from "../data/polling";
import { href } from "../data/route";
import type { PipelineDetails } from "../data/summaries";
import { Loaded } from "../widgets/Loaded";
import { Replicas } from "../widgets/Replicas";
import { Title } from "../widgets/small";
import { PipelineState } from "../widgets/State";
import { History } from "./History";
import { Jobs } from "./Jobs";
import { Notices } from "./Notices";
import { Rollout } from "./Rollout";
import { StageGraph } from "./StageGraph";
import { TimeBars } from "./TimeBars";
import "./pipeline.css";

/** If the route has a host before its path, only the playground of this host shows it. */
function playgroundUrl(gateway: string, route: string): string {
  const host = route.slice(0, Math.max(route.indexOf("/"), 0));
  const origin = host ? gateway.replace(/\/\/(\[.*\]|[^:/]*)/, `//${host}`) : gateway;
  return `${origin}/openapi/playground/#${route.slice(host.length)}`;
}

export function PipelineView({ name, showsHistory }: { name: string; showsHistory: boolean }) {
  const { overview, session } = useCluster();
  const path = pipelinePath(name);
  const polled = usePolled<PipelineDetails>(path, overview.interval_ms);
  const row = polled.data?.row ?? overview.pipelines.find((each) => each.name === name);
  const serving = polled.data?.revisions.find(({ phase }) => phase === "serving");
  if (polled.error?.status === 404) {
    return (
      <>
        <Title text={name} />
        <Empty title="There is no pipeline with this name">
          It may have been deleted. <a href={href("")}>Show all pipelines</a>
        </Empty>
      </>
    );
  }
  return (
    <>
      <Title text={name}>
        {row && <PipelineState row={row} />}
        <nav className="tabs end" aria-label="Pipeline">
          <a href={href(path)} aria-current={!showsHistory && "page"}>
            Status
          </a>
          <a href={href(path, { tab: "history" })} aria-current={showsHistory && "page"}>
            History
          </a>
          <a href={href("logs", { pipeline: name })}>Logs</a>
        </nav>
        {serving && (
          <div className="row">
            {session.gateway && (
              <a
                className="button"
                href={playgroundUrl(session.gateway, row?.routes[0] ?? "")}
                target="_blank"
                rel="noreferrer"
              >
                Playground <ExternalLink />
              </a>
            )}
            <ActionButton action={scale(name, serving.stages)} />
            <ActionButton action={restart(name)} />
          </div>
        )}
      </Title>
      <Loaded from={polled}>
        {(pipeline) => (showsHistory ? <History pipeline={pipeline} /> : <Status pipeline={pipeline} />)}
      </Loaded>
    </>
  );
}

function Status({ pipeline }: { pipeline: PipelineDetails }) {
  const { name, spec, revisions } = pipeline;
  const shown = revisions.find(({ revision }) => revision === pipeline.revision);
  const rows = revisions.flatMap(({ revision, replicas }) =>
    replicas.map((replica) => ({ ...replica, revision, pipeline: name })),
  );
  return (
    <>
      <Notices pipeline={pipeline} />
      <Rollout revisions={revisions} />
      {spec && shown && <StageGraph spec={spec} revision={shown} />}
      {shown?.jobs && <Jobs pipeline={name} backlogs={shown.jobs} />}
      {spec && shown?.phase === "serving" && (
        <>
          <TimeBars key={shown.revision} spec={spec} current={shown.stages} />
          <Charts path={`${pipelinePath(name)}/samples`} specs={PIPELINE_CHARTS} />
        </>
      )}
      <Replicas rows={rows} linkTo="node" />
    </>
  );
}
