// A small line chart of the last minutes.

import { h, svg } from "./dom.js";
import { count } from "./format.js";

export const SPAN_MS_MAX = 300_000;
const SPAN_MS_MIN = 60_000;
/** A line is interrupted where two points are further apart than this. */
const GAP_MS = 12_000;
const [WIDTH, HEIGHT] = [600, 100];

/** `points` are objects with the time `at`, oldest first. A line is `{label, of(point)}`; `of` may give null. */
export function plot(title, points, format, lines) {
  const last = points.at(-1);
  const spanMs = Math.max(1, Math.ceil((last.at - points[0].at) / SPAN_MS_MIN)) * SPAN_MS_MIN;
  const highest = Math.max(1, ...lines.flatMap((line) => points.map(line.of)));
  const unit = 10 ** Math.floor(Math.log10(highest));
  const top = [1, 2, 4, 6, 8, 10].find((step) => step * unit >= highest) * unit;
  const x = (point) => (WIDTH * (1 - (last.at - point.at) / spanMs)).toFixed(1);
  const y = (value) => (HEIGHT * (1 - value / top)).toFixed(1);
  const draw = (line, number) =>
    runsOf(points, line).map((run) => {
      const path = `M${run.map((point) => `${x(point)} ${y(line.of(point))}`).join("L")}h0`;
      const area = number === 0 && svg("path.area", { d: `${path}V${HEIGHT}H${x(run[0])}Z` });
      return [area, svg(`path.line.line-${number}`, { d: path })];
    });
  const legend = (line, number) => h(`span.line-${number}`, h("b", format(line.of(last))), " ", line.label);
  return h(
    "section.card.plot",
    { "aria-label": title },
    h("header", h("h2", title), h("p.now", lines.map(legend))),
    h(
      "div.chart",
      { "aria-hidden": "true" },
      h(
        "div.y",
        [top, top / 2, 0].map((value) => h("span", count(value))),
      ),
      svg(
        "svg",
        { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" },
        svg("path.grid", { d: [0, HEIGHT / 2, HEIGHT].map((level) => `M0 ${level}H${WIDTH}`).join("") }),
        lines.map(draw),
      ),
      h("div.x", h("span", `${spanMs / 60_000} min ago`), h("span", "now")),
    ),
  );
}

function runsOf(points, line) {
  const runs = [[]];
  points.forEach((point, at) => {
    if (line.of(point) === null || point.at - points[at - 1]?.at > GAP_MS) runs.push([]);
    if (line.of(point) !== null) runs.at(-1).push(point);
  });
  return runs.filter((run) => run.length);
}
