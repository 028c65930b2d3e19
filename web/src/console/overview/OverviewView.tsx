import { Charts } from "../charts/Charts";
import { CLUSTER_CHARTS } from "../charts/specs";
import { useCluster } from "../data/cluster";
import { plural } from "../text/format";
import { Title } from "../widgets/small";
import { Attention } from "./Attention";
import { Pipelines } from "./Pipelines";

export function OverviewView() {
  const { pipelines, nodes, gateways } = useCluster().overview;
  const parts = {
    pipeline: pipelines,
    node: nodes,
    GPU: nodes.flatMap((node) => node.gpus),
    gateway: gateways.filter(({ health }) => health === "up"),
  };
  const counts = Object.entries(parts).flatMap(([noun, { length }]) => (length ? plural(length, noun) : []));
  return (
    <>
      <Title text="Overview">
        <span className="muted end">{counts.join(" · ")}</span>
      </Title>
      <Attention />
      {pipelines.length > 0 && <Charts path="samples" specs={CLUSTER_CHARTS} />}
      <Pipelines />
    </>
  );
}
