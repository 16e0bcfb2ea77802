// Line charts of the cluster's I/O history.

/** @import { Sample } from "./types.js" */
import { h } from "./dom.js";
import { clock } from "./format.js";
import { card } from "./widgets.js";

const [WIDTH, HEIGHT, LEFT, TOP, BOTTOM] = [420, 150, 72, 8, 20];

/**
 * At most two `lines`, each a name and a field of the samples.
 * @type {(title: string, samples: Sample[], lines: [string, keyof Sample][], format: (value: number) => string) => Element}
 */
export function chart(title, samples, lines, format) {
  const legend = lines.map(([name], at) => [
    h("span", { class: at ? "key two" : "key" }),
    h("span", { class: "soft" }, name),
  ]);
  const [first, last] = [samples.at(0), samples.at(-1)];
  if (!first || !last || first === last) {
    return card(
      [title, legend],
      h("p", { class: "soft" }, "No data yet. The leader takes a sample every ten seconds."),
    );
  }
  const most = Math.max(...samples.flatMap((sample) => lines.map(([, field]) => sample[field]))) || 1;
  /** @type {(ms: number) => number} */
  const x = (ms) => LEFT + ((ms - first.unix_ms) / (last.unix_ms - first.unix_ms)) * (WIDTH - LEFT - 6);
  /** @type {(value: number) => number} */
  const y = (value) => HEIGHT - BOTTOM - (value / most) * (HEIGHT - TOP - BOTTOM);
  const now = lines.map(([name, field]) => `${name} ${format(last[field])}`).join(", ");
  const rules = [0, most / 2, most].map((value) => [
    h("line", { class: "rule", x1: LEFT, x2: WIDTH - 6, y1: y(value), y2: y(value) }),
    h("text", { x: LEFT - 6, y: y(value) + 4, "text-anchor": "end" }, value ? format(value) : "0"),
  ]);
  const times = [
    h("text", { x: LEFT, y: HEIGHT - 5 }, clock(first.unix_ms)),
    h("text", { x: WIDTH - 6, y: HEIGHT - 5, "text-anchor": "end" }, clock(last.unix_ms)),
  ];
  const paths = lines.map(([, field], at) => {
    const points = samples.map((sample) => `${x(sample.unix_ms).toFixed(1)} ${y(sample[field]).toFixed(1)}`);
    return h("path", { class: at ? "line second" : "line first", d: `M${points.join("L")}` });
  });
  const picture = h(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": `${title}: now ${now}` },
    rules,
    times,
    paths,
  );
  return card([title, legend], picture, h("p", { class: "soft" }, `Now: ${now}`));
}
