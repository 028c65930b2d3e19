import { ChevronRight } from "lucide-react";
import { Badge, Card, Notice } from "../../shared/components";
import { pipelinePath } from "../data/client";
import { useCluster } from "../data/cluster";
import { href } from "../data/route";
import { capitalize, count } from "../text/format";
import { Prose } from "../text/Prose";
import { useLimit } from "../widgets/useLimit";
import { findings } from "./findings";
import "./attention.css";

const MAX_LINES = 3;

export function Attention() {
  const { overview, isStale } = useCluster();
  const [shown, more] = useLimit(findings(overview), 5);
  if (shown.length === 0) return !isStale && <Notice tone="good" title="Nothing needs attention" />;
  return (
    <Card title="Needs attention">
      <div className="findings">
        {shown.map(({ kind, tone, pipeline, lines }) => (
          <a key={[kind, tone, pipeline].join()} href={href(pipeline ? pipelinePath(pipeline) : "nodes")}>
            <Badge tone={tone}>{kind}</Badge>
            <strong>{pipeline ?? "Cluster"}</strong>
            <div>
              {lines.slice(0, MAX_LINES).map((line, index) => (
                <p key={index}>
                  <Prose>{capitalize(line).replace(/(?<=\w)\.$/, "")}</Prose>
                </p>
              ))}
              {lines.length > MAX_LINES && <p className="muted">and {count(lines.length - MAX_LINES)} more</p>}
            </div>
            <ChevronRight className="muted" />
          </a>
        ))}
      </div>
      {more}
    </Card>
  );
}
