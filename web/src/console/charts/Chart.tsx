import { useEffect, useRef, useState } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import type { Samples } from "../data/summaries";
import { clock } from "../text/format";
import { Swatch } from "../widgets/small";
import { HEIGHT, plotOptions, type ChartSpec } from "./options";

/** Draws the samples from the index `first`. The legend has the newest values, or those under the pointer. */
export function Chart({ spec, samples, first }: { spec: ChartSpec; samples: Samples; first: number }) {
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [pointer, setPointer] = useState<number | null>();

  useEffect(() => {
    const element = container.current;
    if (!element) return;
    const hooks = { setCursor: [({ cursor }: uPlot) => setPointer(cursor.idx)] };
    const created = new uPlot({ ...plotOptions(spec, element), hooks }, [], element);
    const observer = new ResizeObserver(() => created.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    plot.current = created;
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [spec]);

  useEffect(() => {
    const columns = spec.lines.map(({ metric }) => samples[metric].slice(first));
    // A red line for zero errors would look like a problem.
    const drawn = columns.map((values, index) =>
      index === 0 || values.some(Boolean) ? values : values.map(() => null),
    );
    plot.current?.setData([samples.at.slice(first), ...drawn]);
  }, [spec, samples, first]);

  const index = typeof pointer === "number" ? first + pointer : -1;
  const pointedAt = samples.at[index];
  return (
    <figure className="field">
      <figcaption>
        <div className="row">
          <h3>{spec.title}</h3>
          {pointedAt && <span className="end muted small">{clock(pointedAt * 1000)}</span>}
        </div>
        <div className="legend">
          {spec.lines.map(({ metric, label, color }) => (
            <span key={metric}>
              <Swatch color={color} />
              {label} <strong>{spec.format(samples[metric].at(index))}</strong>
            </span>
          ))}
        </div>
      </figcaption>
      <div ref={container} style={{ height: HEIGHT, overflow: "hidden" }} aria-hidden />
    </figure>
  );
}
