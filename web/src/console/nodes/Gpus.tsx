import type { Node } from "../data/reports";
import type { GpuUser } from "../data/summaries";
import { share, size } from "../text/format";
import { Meter, PipelineLink } from "../widgets/small";
import { State } from "../widgets/State";
import { useCluster } from "../data/cluster";
import "./gpus.css";

/** The GPUs of a node, each with its replicas. */
export function Gpus({ node, users }: { node: Node; users: GpuUser[] }) {
  const numbers = [...new Set([...node.gpu_numbers, ...node.unusable_gpus.map((gpu) => gpu.number)])].sort(
    (a, b) => a - b,
  );
  return (
    numbers.length > 0 && (
      <div className="gpus">
        {numbers.map((number) => (
          <Gpu key={number} node={node} number={number} users={users.filter((user) => user.gpu === number)} />
        ))}
      </div>
    )
  );
}

function Gpu({ node, number, users }: { node: Node; number: number; users: GpuUser[] }) {
  const { session, overview } = useCluster();
  const updateOf = (revision: number) =>
    overview.pipelines.find(({ rollout }) => rollout?.revision === revision)?.rollout;
  const { busy, memory, memory_used: used } = node.gpu_use.find((gpu) => gpu.number === number) ?? {};
  const fault = node.unusable_gpus.find((gpu) => gpu.number === number);
  return (
    <div className={users.length > 0 ? "gpu" : "gpu free"}>
      <h3>
        GPU {number} <span className="muted">{node.gpus[node.gpu_numbers.indexOf(number)]}</span>
      </h3>
      {typeof busy === "number" && <Meter label="Busy" share={busy} text={share(busy)} />}
      {typeof used === "number" && (
        <Meter label="Memory" share={memory ? used / memory : 0} text={`${size(used)} of ${size(memory)}`} />
      )}
      {fault && (
        <p>
          <State name="unusable" /> {fault.reason}
        </p>
      )}
      {users.map(({ pipeline, revision, stage, replica, state }) => (
        <div key={[revision, stage, replica].join()} className="row" title={`Revision ${revision}`}>
          <PipelineLink name={pipeline} />
          <span className="muted">
            {stage} {replica}
          </span>
          <span className="end">
            <State name={state === "ready" ? (updateOf(revision)?.phase ?? state) : state} />
          </span>
        </div>
      ))}
      {users.length === 0 && !fault && <p className="muted">{session.pipelines ? "None of your pipelines" : "Free"}</p>}
    </div>
  );
}
