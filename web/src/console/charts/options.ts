import type uPlot from "uplot";
import type { Metric } from "../data/summaries";
import { clock, size, type Format } from "../text/format";

export const HEIGHT = 124;

export interface ChartSpec {
  title: string;
  format: Format;
  lines: { metric: Metric; label: string; color: string }[];
}

/** Returns the top of an axis: a round number whose half is also round. */
export function axisTop(highest: number, isBinary: boolean): number {
  const least = Math.max(highest, 2);
  if (isBinary) return 2 ** Math.ceil(Math.log2(least));
  const power = 10 ** Math.floor(Math.log10(least));
  return power * ([1, 2, 4, 6, 8].find((factor) => factor * power >= least) ?? 10);
}

/** Returns the indexes of values between two gaps. They need a dot, because no line reaches them. */
export function isolated(values: ArrayLike<number | null | undefined>): number[] {
  const has = (index: number) => typeof values[index] === "number";
  return [...Array(values.length).keys()].filter((index) => has(index) && !has(index - 1) && !has(index + 1));
}

export function plotOptions({ format, lines }: ChartSpec, element: HTMLElement): uPlot.Options {
  const style = getComputedStyle(element);
  const color = (name: string) => style.getPropertyValue(`--${name}`);
  const axis = { stroke: color("muted"), font: `11px ${style.fontFamily}`, ticks: { show: false } };
  return {
    width: element.clientWidth,
    height: HEIGHT,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: "time" } },
    scales: {
      // The axis covers at least a minute, because one sample has no range.
      x: { range: (_plot, first, last) => [Math.min(first, last - 60), last] },
      y: { range: (_plot, _lowest, highest) => [0, axisTop(highest, format === size)] },
    },
    axes: [
      {
        ...axis,
        size: 22,
        space: 60,
        incrs: [60, 120, 300, 600, 900, 1800, 3600],
        grid: { show: false },
        values: (_plot, ticks) => ticks.map((at) => clock(at * 1000).slice(0, 5)),
      },
      {
        ...axis,
        size: 56,
        grid: { stroke: color("line"), width: 1 },
        splits: (_plot, _axis, _bottom, top) => [0, top / 2, top],
        values: (_plot, ticks) => ticks.map((tick) => (tick ? format(tick) : "0")),
      },
    ],
    series: [
      {},
      ...lines.map((line, index): uPlot.Series => ({
        stroke: color(line.color),
        fill: index === 0 ? `${color(line.color)}1c` : undefined,
        width: 1.5,
        points: { show: false, fill: color(line.color), filter: (plot, series) => isolated(plot.data[series] ?? []) },
      })),
    ],
  };
}
