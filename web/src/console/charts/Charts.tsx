import { useState } from "react";
import { Card, Empty } from "../../shared/components";
import { useTheme } from "../../shared/theme";
import { usePolled } from "../data/polling";
import type { Samples } from "../data/summaries";
import { Loaded } from "../widgets/Loaded";
import { Chart } from "./Chart";
import type { ChartSpec } from "./options";
import { CACHE, TOKENS } from "./specs";

const PERIODS = [5, 15, 60];

export function Charts({ path, specs }: { path: string; specs: ChartSpec[] }) {
  const polled = usePolled<Samples>(path);
  const [minutes, setMinutes] = useState(15);
  const periods = (
    <div className="tabs small" role="group" aria-label="Period">
      {PERIODS.map((period) => (
        <button key={period} type="button" aria-pressed={period === minutes} onClick={() => setMinutes(period)}>
          {period} min
        </button>
      ))}
    </div>
  );
  return (
    <Card title="Load" actions={periods}>
      <Loaded from={polled}>{(samples) => <Grid specs={specs} samples={samples} minutes={minutes} />}</Loaded>
    </Card>
  );
}

function Grid({ specs, samples, minutes }: { specs: ChartSpec[]; samples: Samples; minutes: number }) {
  // A canvas keeps its colors, so each theme needs new charts.
  const theme = useTheme();
  const newest = samples.at.at(-1);
  if (newest === undefined) return <Empty title="No samples yet">The charts begin in a few seconds.</Empty>;
  const first = samples.at.findIndex((at) => at >= newest - minutes * 60);
  const forModels = [TOKENS, CACHE].filter(({ lines }) => lines.some(({ metric }) => samples[metric].some(Boolean)));
  const shown = specs.toSpliced(1, 0, ...forModels);
  return (
    <div key={theme} className={shown.length % 3 ? "grid dense" : "grid"}>
      {shown.map((spec) => (
        <Chart key={spec.title} spec={spec} samples={samples} first={first} />
      ))}
    </div>
  );
}
