import { Card } from "../../shared/components";
import { nodePath } from "../data/client";
import { useCluster } from "../data/cluster";
import { usePolled } from "../data/polling";
import type { NodeDescription } from "../data/reports";
import { Audit } from "../widgets/Audit";
import { Loaded } from "../widgets/Loaded";
import { Replicas } from "../widgets/Replicas";
import { Title } from "../widgets/small";
import { NodeCard } from "./NodeCard";

export function NodeView({ name }: { name: string }) {
  const polled = usePolled<NodeDescription>(nodePath(name), useCluster().overview.interval_ms);
  return (
    <>
      <Title text={name} />
      <Loaded from={polled}>
        {({ node, replicas, events }) => (
          <>
            <NodeCard
              title="Node"
              node={node}
              users={replicas.flatMap((replica) => replica.gpus.map((gpu) => ({ ...replica, gpu })))}
            />
            <Replicas rows={replicas} linkTo="pipeline" />
            <Card title="Changes">
              <Audit records={events} />
            </Card>
          </>
        )}
      </Loaded>
    </>
  );
}
