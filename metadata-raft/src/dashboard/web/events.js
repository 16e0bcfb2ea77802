// The event timeline and the audit log.

/** @import { Events, LogEvent, View } from "./types.js" */
import { get } from "./api.js";
import { h } from "./dom.js";
import { date, lasting, whole } from "./format.js";
import { card, pill, runbookLink, searchForm, soft, table } from "./widgets.js";

const KINDS = { "": "all", fault: "faults", action: "actions of Ashlar", request: "requests", client: "clients" };
const query = { volume: "", node: "", kind: "" };

/** @type {(event: LogEvent) => Element} */
function entry(event) {
  const { name, outcome, count, first_unix_ms: first, last_unix_ms: last, ended_unix_ms: ended } = event;
  const isFault = event.kind === "fault";
  const state = isFault || outcome === null || outcome === "OK" ? (outcome ?? "") : "failed";
  const label = isFault && name.startsWith("Ashlar") ? runbookLink(name) : name;
  const { sentence } = event;
  const facts = [
    event.kind,
    event.caller && `by ${event.caller}`,
    event.user && `for ${event.user}`,
    count > 1 && `${whole(count)} times since ${date(first)}`,
    ended && `lasted ${lasting(Math.max(0, ended - last) / 1000)}`,
  ];
  return h(
    "li",
    { class: isFault ? "fault" : null },
    h("time", { class: "soft" }, date(last)),
    h(
      "div",
      {},
      h("strong", {}, sentence || label),
      " ",
      sentence ? isFault && [label, " "] : `${event.object} `,
      outcome && pill(state, outcome),
      h("div", {}, (!sentence || state === "failed") && event.detail),
      soft(facts.filter(Boolean).join(", ")),
    ),
  );
}

/** @type {(found: Events, source?: string) => Element} */
export function timeline({ events, total }, source = "") {
  const title = total > events.length ? `Events, newest ${events.length} of ${whole(total)}` : "Events, newest first";
  const entries = [...events].sort((a, b) => b.last_unix_ms - a.last_unix_ms).map(entry);
  return card(title + source, entries.length ? h("ol", { class: "timeline" }, entries) : soft("None."));
}

/** @type {View} */
export const events = {
  tools: (refresh) =>
    searchForm(
      query,
      [
        ["volume", "Volume", "name, id or NAMESPACE/CLAIM"],
        ["node", "Node", "name"],
        ["kind", "Kind", KINDS],
      ],
      refresh,
    ),
  body: async () => [timeline(await get("events", query))],
  alone: async () => [timeline(await get("member/events", query), ", as far as one member knows")],
};

/** @type {View} */
export const audit = {
  async body() {
    const rows = (await get("audit", { limit: 300 })).entries.map((e) => [
      date(e.unix_ms),
      [e.name ? `${e.role} ${e.name}` : "–", e.user && ` for ${e.user}`],
      e.method,
      e.sentence || e.object,
      [pill(e.outcome), soft(e.why)],
    ]);
    return [
      table(
        "Audit log, newest first",
        [["Time"], ["Caller", "name"], ["Operation"], ["Request", "name"], ["Outcome", "name"]],
        rows,
        "None.",
      ),
      h("p", { class: "soft" }, "These are the most recent entries. The members' logs have the full history."),
    ];
  },
};
