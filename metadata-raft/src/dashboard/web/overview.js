// The overview, with a leader and without one.

/** @import { Alert, Child, Member, Overview, Sample, View } from "./types.js" */
import { get } from "./api.js";
import { chart } from "./chart.js";
import { h } from "./dom.js";
import { bytes, count, date, lasting, many, millis, percent, speed, stateLabel, whole } from "./format.js";
import { action, buttons, card, fullness, notice, pill, runbookLink, soft, table, withCode } from "./widgets.js";

const SAMPLES_MAX = 720;
/** @type {Sample[]} */
let samples = [];

/** @type {(title: string, list: Alert[]) => Element} */
function alerts(title, list) {
  const items = list.map((alert) =>
    h(
      "li",
      {},
      alert.firing ? pill(alert.severity) : pill("pending"),
      " ",
      h("strong", {}, alert.summary),
      alert.subjects.some(Boolean) && `: ${alert.subjects.join(", ")}`,
      alert.count > alert.subjects.length && ` and ${alert.count - alert.subjects.length} more`,
      h("div", {}, withCode(alert.action ?? "")),
      soft(`For ${lasting(alert.seconds)}. Runbook: `, runbookLink(alert.name)),
    ),
  );
  return card(title, items.length ? h("ul", { class: "pile" }, items) : h("p", { class: "soft" }, "No alerts."));
}

/** @type {(title: string, value: string, ...more: Child[]) => Element} */
const figure = (title, value, ...more) =>
  card(
    title,
    h("p", { class: "big" }, value),
    more.map((text) => h("p", {}, text)),
  );

/** @type {(counts: Record<string, number>) => Child} */
const states = (counts) =>
  Object.entries(counts).map(([state, n]) => n > 0 && [pill(state, `${whole(n)} ${stateLabel(state)}`), " "]);

/** @type {(overview: Overview) => Element[]} */
function figures({ volumes: { attached, ...volumes }, nodes, disks, used_bytes, capacity_bytes }) {
  const allDisks = many(disks.alive + disks.silent + disks.failed, "disk", "disks");
  return [
    figure(
      "Volumes",
      whole(volumes.ok + volumes.degraded + volumes.waiting),
      states(volumes),
      `${whole(attached)} attached`,
    ),
    figure(
      "Capacity",
      `${percent(used_bytes, capacity_bytes)} %`,
      fullness(used_bytes, capacity_bytes),
      h("a", { href: "#space" }, "What uses it"),
    ),
    figure(
      "Storage nodes online",
      `${whole(nodes.alive)} of ${whole(nodes.alive + nodes.silent)}`,
      states(nodes),
      `${whole(disks.alive)} of ${allDisks} online`,
      states(disks),
    ),
  ];
}

/** @type {(overview: Overview) => Element} */
function members({ members, leader_id }) {
  const rows = members.map(({ id, address, silent_seconds: seconds }) => {
    if (id === leader_id) return [`${id} (leader)`, address, pill("ok", "online")];
    if (seconds === null) return [`${id}`, address, pill("silent")];
    return [
      `${id}`,
      address,
      seconds > 10 ? pill("silent", `unreachable for ${lasting(seconds)}`) : pill("ok", "online"),
    ];
  });
  return table("Metadata members", [["Member"], ["Address", "mono"], ["State"]], rows, "");
}

const bundleButton = () => buttons(action("Support bundle", "support-bundle"));

/** @type {View} */
export const overview = {
  async body(_, now) {
    const [history, upgrade] = await Promise.all([
      get("history", { since: samples.at(-1)?.unix_ms ?? 0 }),
      // An older leader lacks this view.
      get("upgrade").catch(() => null),
    ]);
    // Another refresh may have added some meanwhile.
    const known = samples.at(-1)?.unix_ms ?? 0;
    samples = [...samples, ...history.samples.filter((sample) => sample.unix_ms > known)].slice(-SAMPLES_MAX);
    const a = now.activity;
    const pools = now.pools.map((pool) => [
      pool.name,
      whole(pool.disks),
      whole(pool.volumes),
      fullness(pool.used_bytes, pool.capacity_bytes),
      bytes(pool.provisioned_bytes),
    ]);
    return [
      !now.in_touch && notice("The leader has no quorum. This data may be stale, and no changes are possible."),
      alerts("Alerts", now.alerts),
      upgrade?.summary ? card("Upgrade", h("p", {}, withCode(upgrade.summary))) : null,
      h(
        "div",
        { class: "grid" },
        figures(now),
        figure(
          "Current I/O",
          `${count(a.read_iops + a.write_iops)} IOPS`,
          `${speed(a.read_bytes_per_second)} read, ${speed(a.write_bytes_per_second)} written`,
          `${many(a.in_flight, "request", "requests")} in flight`,
        ),
      ),
      h(
        "div",
        { class: "grid charts" },
        chart(
          "Throughput",
          samples,
          [
            ["read", "read_bytes_per_second"],
            ["written", "write_bytes_per_second"],
          ],
          speed,
        ),
        chart(
          "Requests per second",
          samples,
          [
            ["reads", "read_iops"],
            ["writes", "write_iops"],
          ],
          count,
        ),
        chart(
          "Latency",
          samples,
          [
            ["reads", "read_ms"],
            ["writes", "write_ms"],
          ],
          millis,
        ),
      ),
      table(
        "Pools",
        [["Pool", "name"], ["Disks", "number"], ["Volumes", "number"], ["Used"], ["Provisioned", "number"]],
        pools,
        "No pools. Create one with: ashlar pool create NAME",
      ),
      members(now),
      bundleButton(),
    ];
  },
};

/**
 * What a member knows while no leader responds.
 * @type {(member: Member | null) => Child[]}
 */
export function memberReport(member) {
  if (!member)
    return [notice("No metadata member responds. Runbook: ", runbookLink("AshlarNoMetadataLeader")), bundleButton()];
  const { id, problem, members, last_known: known } = member;
  const rows = members.map((peer) => [
    `${peer.id}`,
    peer.address,
    peer.reached ? pill("ok", "reached") : pill("silent"),
  ]);
  return [
    problem && notice(`Member ${id} reports: ${problem}. Runbook: `, runbookLink("AshlarNoMetadataLeader")),
    table(`Metadata members, as member ${id} sees them`, [["Member"], ["Address", "mono"], ["State"]], rows, ""),
    known
      ? h(
          "section",
          { class: "past" },
          h("h2", {}, `Last known state, ${lasting(known.age_seconds)} ago (${date(known.overview.unix_ms)})`),
          h("div", { class: "grid" }, figures(known.overview)),
          alerts("Alerts then", known.overview.alerts),
        )
      : card("Last known state", soft("None: this member has had no leader since it started.")),
    bundleButton(),
  ];
}
