// The list of volumes, a volume's page and the trash.

/** @import { Child, Column, Limits, Responses, Volume, View } from "./types.js" */
import { get } from "./api.js";
import { h } from "./dom.js";
import { timeline } from "./events.js";
import { bytes, count, date, lasting, message, millis, speed, whole } from "./format.js";
import { restorePoints } from "./points.js";
import { getBackups } from "./protection.js";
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
      buttons(action("Create a volume", "volume-create")),
      table(title, COLUMNS, rows, "No matching volumes."),
      buttons(
        h("button", { type: "button", "data-turn": -1, disabled: found.page <= 1 }, "Previous"),
        h("button", { type: "button", "data-turn": 1, disabled: found.page >= pages }, "Next"),
      ),
    ];
  },
};

/** @type {(volume: Volume) => Element} */
function volumeActions(volume) {
  const labels = {
    snapshot: "Snapshot",
    backup: "Back up",
    "restore-into": "Restore over it",
    clone: "Clone",
    expand: "Expand",
    replicas: "Replicas",
    limits: "Limits",
    scrub: "Scrub",
    "schedule-create": "Schedule",
    "volume-delete": "Delete",
  };
  return buttons(Object.entries(labels).map(([name, text]) => action(text, name, { volume })));
}

/** @type {(id: { id: string, name: string }) => Element} */
const trashActions = (id) =>
  buttons(action("Restore", "trash-restore", { id }), action("Purge", "trash-purge", { id }));

/** @type {(limits: Limits) => string} */
function limitsText(limits) {
  const parts = [
    limits.read_iops > 0 && `${whole(limits.read_iops)} read IOPS`,
    limits.write_iops > 0 && `${whole(limits.write_iops)} write IOPS`,
    limits.read_bytes_per_second > 0 && `${speed(limits.read_bytes_per_second)} read`,
    limits.write_bytes_per_second > 0 && `${speed(limits.write_bytes_per_second)} written`,
    limits.burst_seconds > 1 && `bursts of ${limits.burst_seconds} s`,
  ];
  return parts.filter(Boolean).join(", ") || "None";
}

/** @type {(volume: Responses["volume"]) => Element} */
function facts({ settings, labels, ...v }) {
  /** @type {Record<string, Child>} */
  const all = {
    Size: `${bytes(v.size_bytes)} in pool ${v.pool}`,
    Used: `${bytes(v.used_bytes)} over all replicas`,
    Replicas: settings && `${settings.replicas}; writes need ${settings.min_replicas}`,
    Limits: settings && limitsText(settings.limits),
    Weight: labels["ashlar.io/weight"],
    "Snapshot limit": labels["ashlar.io/snapshot-space-limit"],
    Claim: v.claim ?? "None",
    Pods: v.pods ? v.pods.join(", ") || "None" : "Not reported",
    "Attached to": v.attached_to.join(", ") || "None",
  };
  const items = Object.entries(all).map(
    ([name, value]) => value && h("div", {}, h("dt", {}, `${name}: `), h("dd", {}, value)),
  );
  return h("dl", { class: "facts" }, items);
}

/**
 * The subject is a name, an id or NAMESPACE/CLAIM.
 * @type {View}
 */
export const volume = {
  async body(subject) {
    const v = await get("volume", { volume: subject });
    const [{ nodes }, listing, events] = await Promise.all([
      get("nodes"),
      getBackups().catch((error) => ({ backups: null, problem: message(error) })),
      get("events", { volume: v.id, limit: EVENTS_MAX }).then(
        (found) => timeline(found),
        (error) => card("Events", soft(message(error))),
      ),
    ]);
    const isGone = ["trashed", "deleted"].includes(v.kind);
    const waits = v.waits.map((w) => [w.operation, w.disk ?? "–", lasting(w.seconds), w.waits_for, w.way_out]);
    return [
      card(
        [`Volume ${v.name}`, v.kind !== "live" && ` (${v.kind})`, " ", pill(v.health)],
        v.health_reason && h("p", {}, v.health_reason),
        facts(v),
        h("div", {}, tags(v.labels)),
        !isGone && volumeActions(v),
        v.kind === "trashed" && trashActions(v),
      ),
      waits.length > 0 &&
        table(
          "Waits for",
          [["Operation"], ["Disk", "name"], ["For", "number"], ["Cause", "name"], ["What ends it", "name"]],
          waits,
          "",
        ),
      await restorePoints(v, listing, !isGone),
      replicaPicture(v, nodes),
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
      trashActions(v),
    ]);
    const title =
      found.total > rows.length ? `Trash, newest ${rows.length} of ${whole(found.total)}` : "Trash, newest first";
    return [
      rows.length > 0 && buttons(action("Empty the trash", "trash-empty")),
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
