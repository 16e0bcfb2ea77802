// The list of volumes, a volume's page and the trash.

/** @import { Column, Volume, View } from "./types.js" */
import { get } from "./api.js";
import { h } from "./dom.js";
import { timeline } from "./events.js";
import { bytes, count, date, lasting, message, millis, speed, whole } from "./format.js";
import { backupTable, snapshotTable } from "./protection.js";
import { replicaLine, replicaPicture } from "./replicas.js";
import { action, buttons, card, mono, pill, searchForm, soft, table, tags, volumeLink } from "./widgets.js";

const PAGE_SIZE = 50;
const EVENTS_MAX = 30;
const STATES = Object.fromEntries(
  ["all", "ok", "degraded", "waiting", "attached", "detached"].map((state) => [state, state]),
);
const ORDERS = {
  name: "name",
  size: "size",
  used: "used space",
  health: "health",
  iops: "IOPS",
  bytes: "throughput",
  latency: "latency",
};
/** @type {Column[]} */
const COLUMNS = [
  ["Volume", "name"],
  ["Health"],
  ["Pool"],
  ["Size", "number"],
  ["Used", "number"],
  ["Attached to", "name"],
  ["IOPS", "number"],
  ["Throughput", "number"],
  ["p99", "number"],
  ["Replicas on"],
];

const query = { filter: "", state: "all", sort: "name" };
let [page, pages] = [1, 1];

/** @type {(by: number) => void} */
export function turnPage(by) {
  page = Math.min(pages, Math.max(1, page + by));
}

/** @type {View} */
export const volumes = {
  tools: (refresh) =>
    searchForm(
      query,
      [
        ["filter", "Filter", "name, claim, label, pool or node"],
        ["state", "State", STATES],
        ["sort", "Sort by", ORDERS],
      ],
      () => {
        page = 1;
        refresh();
      },
    ),
  async body() {
    const found = await get("volumes", { ...query, page, page_size: PAGE_SIZE });
    pages = Math.max(1, Math.ceil(found.total / PAGE_SIZE));
    const rows = found.volumes.map((v) => {
      const a = v.activity;
      return [
        [volumeLink(v), h("div", {}, v.claim), h("div", {}, tags(listedLabels(v.labels)))],
        [pill(v.health), soft(v.health_reason)],
        v.pool,
        bytes(v.size_bytes),
        bytes(v.used_bytes),
        v.attached_to.join(", ") || "–",
        count(a.read_iops + a.write_iops),
        speed(a.read_bytes_per_second + a.write_bytes_per_second),
        millis(Math.max(a.read_p99_ms, a.write_p99_ms)),
        replicaLine(v),
      ];
    });
    const first = (found.page - 1) * found.page_size;
    const title = rows.length
      ? `Volumes ${whole(first + 1)} to ${whole(first + rows.length)} of ${whole(found.total)}`
      : "Volumes";
    return [
      table(title, COLUMNS, rows, "No matching volumes."),
      buttons(
        h("button", { type: "button", "data-turn": -1, disabled: found.page <= 1 }, "Previous"),
        h("button", { type: "button", "data-turn": 1, disabled: found.page >= pages }, "Next"),
      ),
    ];
  },
};

/** @type {(volume: Volume) => Element} */
function volumeActions({ name: volume }) {
  const labels = {
    snapshot: "Snapshot",
    backup: "Back up",
    "restore-into": "Restore over it",
    clone: "Clone",
    expand: "Expand",
    replicas: "Replicas",
    limits: "Limits",
    scrub: "Scrub",
  };
  return buttons(
    Object.entries(labels).map(([name, text]) => action(text, name, { volume })),
    action("Schedule", "schedule-create", { volume }),
  );
}

/**
 * The subject is a name, an id or NAMESPACE/CLAIM.
 * @type {View}
 */
export const volume = {
  async body(subject) {
    const v = await get("volume", { volume: subject });
    const [{ nodes }, { backups, problem }, events] = await Promise.all([
      get("nodes"),
      get("backups").catch((error) => ({ backups: null, problem: message(error) })),
      get("events", { volume: v.id, limit: EVENTS_MAX }).then(
        (found) => timeline(found),
        (error) => card("Events", soft(message(error))),
      ),
    ]);
    const isGone = ["trashed", "deleted"].includes(v.kind);
    const waits = v.waits.map((w) => [w.operation, w.disk ?? "–", lasting(w.seconds), w.waits_for, w.way_out]);
    return [
      card(
        [`Volume ${v.name}`, v.kind !== "live" && ` (${v.kind})`],
        h("p", {}, pill(v.health), " ", v.health_reason),
        h("p", {}, `Claim: ${v.claim ?? "None"}`),
        h("p", {}, `Pods: ${v.pods ? v.pods.join(", ") || "None" : "Not reported"}`),
        h("p", {}, `Attached to: ${v.attached_to.join(", ") || "None"}`),
        h("p", {}, `${bytes(v.size_bytes)} in pool ${v.pool}; ${bytes(v.used_bytes)} used by all replicas`),
        h("div", { "data-volume-id": v.id }, tags(v.labels)),
        !isGone && volumeActions(v),
        v.kind === "trashed" && buttons(action("Restore", "trash-restore", { id: v.id })),
      ),
      table(
        "Waits for",
        [["Operation"], ["Disk", "name"], ["For", "number"], ["Cause", "name"], ["What ends it", "name"]],
        waits,
        "Nothing.",
      ),
      replicaPicture(v, nodes),
      snapshotTable("Snapshots, newest first", v.snapshots, !isGone),
      backupTable(
        { backups: backups?.filter((backup) => backup.volume_id === v.id) ?? null, problem },
        "None among the newest 500.",
        isGone ? undefined : v.name,
      ),
      events,
    ];
  },
};

/** @type {View} */
export const trash = {
  async body() {
    const found = await get("trash");
    const rows = found.volumes.map((v) => [
      [volumeLink(v), soft(mono(v.id))],
      v.claim ?? "–",
      pill(v.health),
      bytes(v.size_bytes),
      bytes(v.used_bytes),
      date(v.deleted_unix_ms),
      date(v.expires_unix_ms),
      action("Restore", "trash-restore", { id: v.id }),
    ]);
    const title =
      found.total > rows.length ? `Trash, newest ${rows.length} of ${whole(found.total)}` : "Trash, newest first";
    return [
      table(
        title,
        [
          ["Volume", "name"],
          ["Claim", "name"],
          ["Health"],
          ["Size", "number"],
          ["Used", "number"],
          ["Deleted"],
          ["Expires"],
          ["Actions"],
        ],
        rows,
        "The trash is empty.",
      ),
    ];
  },
};

/**
 * Omits the record of the claim, which only the volume's page shows.
 * @param {Record<string, string>} labels
 */
function listedLabels(labels) {
  return Object.fromEntries(Object.entries(labels).filter(([key]) => !/^ashlar\.io\/(claim|bound)-/.test(key)));
}
