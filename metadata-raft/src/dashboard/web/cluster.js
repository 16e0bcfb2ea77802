// Nodes, disks and rebuilds.

/** @import { CacheShortage, Child, Disk, StorageNode, View } from "./types.js" */
import { get } from "./api.js";
import { h } from "./dom.js";
import { bytes, count, lasting, many, speed, whole } from "./format.js";
import { action, buttons, fullness, mono, notice, pill, soft, table, withCode } from "./widgets.js";

/** @type {(part: Disk | StorageNode) => Child} */
const states = (part) => [pill(part.state), " ", part.service !== "in_use" && pill(part.service)];

/** @type {(node: StorageNode) => Child[][]} */
function nodeRows(node) {
  const name = [node.name, node.zone && soft(node.zone)];
  const state = [
    states(node),
    node.state === "silent" && soft(`for ${lasting(node.silent_seconds)}`),
    buttons(
      node.disks.length > 0 && node.service !== "draining" && action("Drain", "node-drain", { node }),
      node.service !== "in_use" && action("Uncordon", "node-uncordon", { node }),
    ),
  ];
  const add = node.state === "alive" && action("Add a disk", "disk-add", { node });
  if (node.disks.length === 0) return [[name, state, "–", "", "", "", "", "", add]];
  return node.disks.map((d, at) => {
    const a = d.activity;
    // A replaced disk may have the same path.
    const isUnique = node.disks.filter((other) => other.path === d.path).length === 1;
    const disk = { id: d.id, name: isUnique ? `${node.name}:${d.path}` : d.id };
    return [
      at ? soft(node.name) : name,
      at ? "" : state,
      mono(d.path),
      [states(d), d.bad_blocks_found > 0 && soft(many(d.bad_blocks_found, "bad block", "bad blocks"))],
      fullness(d.used_bytes, d.capacity_bytes),
      whole(d.replicas),
      count(a.read_iops + a.write_iops),
      speed(a.read_bytes_per_second + a.write_bytes_per_second),
      buttons(
        d.service !== "draining" && action("Evacuate", "disk-evacuate", { disk }),
        // A disk shares the state of its node.
        d.service !== "in_use" && d.service !== node.service && action("Uncordon", "disk-uncordon", { disk }),
        at === 0 && add,
      ),
    ];
  });
}

/**
 * The advice for the disk that needs the largest cache.
 * @type {(shortages?: CacheShortage[]) => Child}
 */
function cacheNotice([worst, ...others] = []) {
  if (!worst) return null;
  return notice(
    `Cache misses take ${worst.miss_percent} % of the requests of ${worst.node}:${worst.path}. `,
    `To cover its ${bytes(worst.active_bytes)} in use, `,
    withCode("raise `--cache-mib` (chart: `storage.cacheMiBPerDisk`) "),
    `from ${worst.cache_bytes / 2 ** 20} to ${worst.needed_cache_bytes / 2 ** 20}.`,
    others.length > 0 && ` That also suffices for ${many(others.length, "other disk", "other disks")} with misses.`,
  );
}

/** @type {View} */
export const nodes = {
  async body() {
    const found = await get("nodes");
    const rows = found.nodes.flatMap(nodeRows);
    return [
      cacheNotice(found.cache_shortages),
      table(
        "Nodes and disks",
        [
          ["Node", "name"],
          ["State"],
          ["Disk", "name"],
          ["Disk state"],
          ["Used"],
          ["Replicas", "number"],
          ["IOPS", "number"],
          ["Throughput", "number"],
          ["Actions"],
        ],
        rows,
        "No node is registered.",
      ),
    ];
  },
};

/** @type {View} */
export const rebuilds = {
  async body() {
    const found = await get("rebuilds");
    const rows = found.rebuilds.map(({ rebuild, ...r }) => [
      r.volume,
      pill(r.state),
      r.node,
      mono(r.path),
      rebuild
        ? [
            h("progress", { max: 100, value: rebuild.percent, "aria-label": "Compared" }),
            soft(`${Math.floor(rebuild.percent)} %`),
          ]
        : "queued",
      lasting(rebuild?.left_seconds ?? null),
    ]);
    const title =
      found.total > rows.length ? `Out-of-sync replicas (${rows.length} of ${found.total})` : "Out-of-sync replicas";
    return [
      found.waiting > 0 && notice(`${many(found.waiting, "replica is", "replicas are")} queued to move.`),
      found.unplaced > 0 &&
        notice(`No eligible disk for ${many(found.unplaced, "replica", "replicas")}: ${found.unplaced_reason}`),
      table(
        title,
        [["Volume", "name"], ["State"], ["Node"], ["Disk", "name"], ["Progress"], ["Time left", "number"]],
        rows,
        "None.",
      ),
    ];
  },
};
