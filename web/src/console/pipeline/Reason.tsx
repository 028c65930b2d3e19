import { Code } from "../../shared/Code";
import { useCluster } from "../data/cluster";
import { summarize } from "../text/format";
import { Prose } from "../text/Prose";

/** A reason from the control plane, which refers to other pipelines only by their revisions. */
export function Reason({ text }: { text: string }) {
  const { pipelines } = useCluster().overview;
  if (text.includes("\n"))
    return (
      <details>
        <summary>{summarize(text)}</summary>
        <Code>{text}</Code>
      </details>
    );
  const named = text.replace(/revision (\d+)/gi, (words, number) => {
    const owner = pipelines.find(({ revision }) => revision === Number(number));
    return owner ? `${words} of ${owner.name}` : words;
  });
  return <Prose>{named}</Prose>;
}
