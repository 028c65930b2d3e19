import { Card } from "../../shared/components";
import { duration } from "../values/units";
import type { Exchange } from "./exchange";
import { bar, barsOf, SEGMENTS, type Bar, type Segment } from "./timing";

const NOTICEABLE_MILLIS = 100;
const NAMES = Object.keys(SEGMENTS) as Segment[];

export function TimeCard({ exchange }: { exchange?: Exchange }) {
  const bars = barsOf(exchange?.head?.headers.get("server-timing") ?? "");
  if (!exchange?.head || !bars.length) return null;
  // The header of a stream covers only the time until its head.
  const isStream =
    exchange.parts.length > 0 ||
    !["content-length", "content-encoding"].some((name) => exchange.head?.headers.has(name));
  if (isStream) bars.push(bar("Stream", "worker", exchange.elapsed - exchange.headAt));
  if (exchange.sentAt > NOTICEABLE_MILLIS) bars.unshift(bar("Preparation", "other", exchange.sentAt));
  const known = bars.reduce((sum, each) => sum + (each.isNested ? 0 : each.millis), 0);
  bars.push(bar("Network, browser", "other", Math.max(0, exchange.elapsed - known)));
  const longest = Math.max(...bars.map(({ millis }) => millis));
  return (
    <Card
      title="Time"
      actions={NAMES.map((name) => (
        <span key={name} className="legend muted small">
          <i className={name} />
          {SEGMENTS[name]}
        </span>
      ))}
    >
      <table className="bars">
        <tbody>
          {bars.map((each, index) => (
            <Row key={index} {...each} longest={longest} />
          ))}
        </tbody>
      </table>
    </Card>
  );
}

function Row({ name, millis, segments, isNested, longest }: Bar & { longest: number }) {
  const used = NAMES.filter((each) => segments[each] > 0);
  const details = used.map((each) => `${SEGMENTS[each]} ${duration(segments[each])}`).join(", ") || duration(0);
  return (
    <tr title={isNested ? `${details} (part of the caller's time)` : details}>
      <th scope="row">
        {isNested && "↳ "}
        {name}
      </th>
      <td>
        <div role="img" aria-label={details} style={{ width: `${(100 * millis) / longest}%` }}>
          {used.map((each) => (
            <i key={each} className={each} style={{ width: `${(100 * segments[each]) / millis}%` }} />
          ))}
        </div>
      </td>
      <td>{duration(millis)}</td>
    </tr>
  );
}
