// Elements that several views use.

/** @import { Child, Column, Given, Values } from "./types.js" */
import { h, input } from "./dom.js";
import { bytes, percent, stateLabel } from "./format.js";

const TYPING_MS = 250;
const TONES = Object.entries({
  good: "ok alive in_sync in_use OK ready done mirroring ended",
  warn: "degraded rebuilding cordoned draining stale warning skipped cancelled paused initial-sync handing-over handed-over resyncing unknown",
  bad: "silent waiting failed critical impaired unavailable offline split-brain ongoing",
});

/** @type {(state: string) => string} */
export const tone = (state) => TONES.find(([, states]) => states.split(" ").includes(state))?.[0] ?? "";
/** @type {(state: string, text?: string) => Element} */
export const pill = (state, text) => h("span", { class: `pill ${tone(state)}` }, text ?? stateLabel(state));
/** @type {(...children: Child[]) => Element} */
export const soft = (...children) => h("div", { class: "soft" }, children);
/** @type {(text: string) => Element} */
export const mono = (text) => h("span", { class: "mono" }, text);
/** @type {(...children: Child[]) => Element} */
export const notice = (...children) => h("p", { class: "notice" }, children);
/** @type {(title: Child, ...children: Child[]) => Element} */
export const card = (title, ...children) => h("div", { class: "card" }, h("h2", {}, title), children);
/** @type {(labels: Values) => Element[]} */
export const tags = (labels) =>
  Object.entries(labels).map(([key, value]) => h("span", { class: "tag" }, `${key}=${value}`));
/** @type {(volume: { id: string, name: string }) => Element} */
export const volumeLink = (volume) => h("a", { href: `#volume/${volume.id}` }, volume.name);
/** @type {(name: string, text?: string) => Element} */
export const runbookLink = (name, text = name) => h("a", { href: `#runbooks/${name}` }, text);
/** @type {(...children: Child[]) => Element} */
export const buttons = (...children) => h("div", { class: "buttons" }, children);
/** @type {(text: string) => Child} */
export const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", {}, part) : part));
/** @type {(text: string) => Element} */
export const pre = (text) =>
  h(
    "pre",
    {},
    text.split("\n").map((line) => h("div", {}, line || " ")),
  );

/**
 * A button that opens an action's form on the `given` objects.
 * @type {(text: string, action: string, given?: Given) => Element}
 */
export function action(text, action, given = {}) {
  const named = Object.entries(given).map(([field, { id, name }]) => [field, { id, name }]);
  const data = { "data-action": action, "data-given": JSON.stringify(Object.fromEntries(named)) };
  const label = [text, ...Object.values(given).map(({ name }) => name)].join(" ");
  return h("button", { type: "button", "aria-label": label, ...data }, text);
}

/** @type {(caption: string, columns: Column[], rows: Child[][], none: string) => Element} */
export function table(caption, columns, rows, none) {
  if (rows.length === 0) return card(caption, h("p", { class: "soft" }, none));
  const head = columns.map(([title, kind]) => h("th", { scope: "col", class: kind }, title));
  /** @type {(value: Child, at: number) => Element} */
  const cell = (value, at) => {
    const [title, kind] = columns[at] ?? [];
    // A narrow screen shows the title beside each value.
    return at === 0
      ? h("th", { scope: "row", class: kind }, value)
      : h("td", { class: kind, "data-title": title }, h("div", {}, value));
  };
  const body = rows.map((row) => h("tr", {}, row.map(cell)));
  return h(
    "div",
    { class: "card scroll" },
    h("table", {}, h("caption", {}, caption), h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)),
  );
}

/** @type {(used: number, capacity: number) => Child} */
export function fullness(used, capacity) {
  const share = percent(used, capacity);
  return [
    h("meter", { min: 0, max: 100, low: 75, high: 85, optimum: 0, value: share, "aria-label": "Used" }),
    soft(`${bytes(used)} of ${bytes(capacity)}, ${share}\u00a0%`),
  ];
}

/**
 * A form that edits `query`, and then calls `changed`. A field has a placeholder, or options by
 * value.
 * @type {(query: Values, fields: [key: string, title: string, kind: string | Values][], changed: () => void) => Element}
 */
export function searchForm(query, fields, changed) {
  let typing = 0;
  const labels = fields.map(([key, title, kind], at) => {
    const field =
      typeof kind === "string"
        ? input({ id: at === 0 && "filter", type: "search", placeholder: kind })
        : /** @type {HTMLSelectElement} */ (
            h(
              "select",
              {},
              Object.entries(kind).map(([value, text]) => h("option", { value }, text)),
            )
          );
    field.value = query[key] ?? "";
    field.addEventListener("input", () => {
      query[key] = field.value.trim();
      clearTimeout(typing);
      typing = setTimeout(changed, TYPING_MS);
    });
    return h("label", {}, title, field);
  });
  const form = h("form", { class: "tools", role: "search" }, labels);
  form.addEventListener("submit", (event) => event.preventDefault());
  return form;
}
