// Where a volume's replicas are: a line for lists, and a picture of zones, nodes and disks.

/** @import { Child, Replica, StorageNode, Volume } from "./types.js" */
import { h } from "./dom.js";
import { bytes, lasting, many, stateLabel } from "./format.js";
import { card, mono, pill, soft, tone } from "./widgets.js";

/** @type {(volume: Volume, replica: Replica) => string} */
const stateOf = (volume, replica) => (volume.offline_disk_ids?.includes(replica.disk_id) ? "offline" : replica.state);

/** @type {(replica: Replica) => string} */
function progress({ rebuild }) {
  if (!rebuild) return "";
  return ` ${Math.floor(rebuild.percent)} %${rebuild.left_seconds === null ? "" : `, ${lasting(rebuild.left_seconds)} left`}`;
}

/** @type {(volume: Volume) => Element} */
export function replicaLine(volume) {
  const pills = volume.replicas.map((replica) => {
    const state = stateOf(volume, replica);
    const title = `${replica.path}: ${stateLabel(state)}, ${bytes(replica.used_bytes)}`;
    return h(
      "span",
      { class: `pill ${tone(state)}`, title },
      replica.node,
      state !== "in_sync" && `: ${state}`,
      progress(replica),
    );
  });
  return h("div", { class: "where" }, pills);
}

/** @type {(volume: Volume, replica: Replica) => Element} */
function disk(volume, replica) {
  const state = stateOf(volume, replica);
  return h(
    "div",
    { class: `disk ${tone(state)}` },
    h("strong", {}, stateLabel(state), progress(replica)),
    replica.rebuild && h("progress", { max: 100, value: replica.rebuild.percent, "aria-label": "Compared" }),
    h("div", {}, mono(replica.path)),
    h("div", {}, `${bytes(replica.used_bytes)}, ${many(replica.groups, "group", "groups")}`),
  );
}

/** @type {(volume: Volume, nodes: StorageNode[]) => Element} */
export function replicaPicture(volume, nodes) {
  /** @type {Map<string, Child[]>} */
  const zones = new Map();
  for (const name of [...new Set([...volume.replicas.map((replica) => replica.node), ...volume.attached_to])].sort()) {
    const node = nodes.find((node) => node.name === name);
    const disks = volume.replicas.filter((replica) => replica.node === name).map((replica) => disk(volume, replica));
    const box = h(
      "li",
      { class: "node" },
      h(
        "div",
        {},
        h("strong", {}, name),
        " ",
        node?.state === "silent" && pill("silent"),
        volume.attached_to.includes(name) && pill("", "attached here"),
      ),
      disks.length ? disks : soft("No replica"),
    );
    const zone = node?.zone ?? "";
    zones.set(zone, [...(zones.get(zone) ?? []), box]);
  }
  const boxes = [...zones].map(([zone, nodes]) =>
    h("div", { class: zone ? "zone named" : "zone" }, zone && soft(`Zone ${zone}`), h("ul", {}, nodes)),
  );
  return card("Replicas", h("div", { class: "zones" }, boxes));
}
