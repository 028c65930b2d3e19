import { Card } from "../../shared/components";
import { usePolled } from "../data/polling";
import { href, withQuery } from "../data/route";
import { capitalize, date, size } from "../text/format";
import { Loaded } from "../widgets/Loaded";
import { Facts, Title } from "../widgets/small";
import { State } from "../widgets/State";
import { progressOf, type ErrorGroup, type Item } from "./items";
import { Changes, Errors } from "./parts";

export function JobView({ id }: { id: string }) {
  const details = usePolled<Item & { errors: ErrorGroup[] }>(withQuery("jobs/show", { id }));
  const kind = /^(batch|file)/.exec(id)?.[0] ?? "job";
  return (
    <>
      <Title text={capitalize(kind)}>
        {kind === "job" && (
          <a className="name end" href={href("logs", { request: id })}>
            Show logs
          </a>
        )}
      </Title>
      <Loaded from={details}>
        {(item) => (
          <Card title="Details" actions={<Changes items={[item]} query={{ id }} />}>
            <Facts
              facts={{
                ID: item.id,
                State: item.state && <State name={item.state} />,
                Pipeline: item.pipelines.join(", ") || null,
                Route: item.route,
                Name: item.name,
                Size: size(item.bytes),
                Attempt: item.attempt,
                Progress: progressOf(item),
                Created: date(item.created_unix_ms),
                Started: item.started_unix_ms && date(item.started_unix_ms),
                Finished: item.finished_unix_ms && date(item.finished_unix_ms),
                Expires: date(item.expires_unix_ms),
                Error: item.error,
              }}
            />
            {item.errors.length > 0 && <Errors groups={item.errors} />}
          </Card>
        )}
      </Loaded>
    </>
  );
}
