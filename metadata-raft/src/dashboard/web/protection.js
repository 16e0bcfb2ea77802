// Snapshots, schedules, backups and mirrors.

/** @import { Child, Column, Responses, Schedule, Snapshot, View } from "./types.js" */
import { get } from "./api.js";
import { h } from "./dom.js";
import { bytes, date, lasting, whole } from "./format.js";
import { action, buttons, mono, pill, searchForm, soft, table, tags } from "./widgets.js";

const query = { filter: "" };

/** @type {(title: string, list: Snapshot[], mayRevert: boolean) => Element} */
export function snapshotTable(title, list, mayRevert) {
  const rows = list.map(({ name: snapshot, volume, ...s }) => [
    snapshot,
    volume,
    pill(s.state),
    bytes(s.size_bytes),
    date(s.created_unix_ms),
    s.group ?? "–",
    s.state === "ready" &&
      buttons(
        action("Clone", "clone-snapshot", { snapshot }),
        mayRevert && action("Revert", "revert", { volume, snapshot }),
      ),
  ]);
  return table(
    title,
    [
      ["Snapshot", "name"],
      ["Volume", "name"],
      ["State"],
      ["Size", "number"],
      ["Taken"],
      ["Group", "name"],
      ["Actions"],
    ],
    rows,
    "None.",
  );
}

/** @type {View} */
export const snapshots = {
  tools: (refresh) => searchForm(query, [["filter", "Filter", "snapshot or volume name"]], refresh),
  async body() {
    const { total, snapshots } = await get("snapshots", query);
    // A snapshot outlives its volume, whose name may be in use again, so reverts are on its page.
    return [
      snapshotTable(
        total > snapshots.length
          ? `Snapshots, newest ${snapshots.length} of ${whole(total)}`
          : "Snapshots, newest first",
        snapshots,
        false,
      ),
    ];
  },
};

/** @type {(schedule: Schedule) => Child[]} */
function scheduleRow({ name: schedule, ...s }) {
  return [
    [schedule, s.backup_to && soft(mono(s.backup_to))],
    s.cron,
    s.volume ?? (Object.keys(s.labels).length ? tags(s.labels) : "deleted"),
    whole(s.keep),
    s.last ? [pill(s.last.outcome), " ", date(s.last.due_unix_ms), soft(s.last.message)] : "–",
    date(s.succeeded_unix_ms),
    s.paused ? pill("paused") : date(s.next_unix_ms),
    buttons(
      action("Edit", "schedule-update", { schedule }, { cron: s.cron, keep: String(s.keep) }),
      s.paused ? action("Resume", "schedule-resume", { schedule }) : action("Pause", "schedule-pause", { schedule }),
      action("Delete", "schedule-delete", { schedule }),
    ),
  ];
}

/** @type {View} */
export const schedules = {
  async body() {
    const { schedules } = await get("schedules");
    /** @type {Column[]} */
    const columns = [
      ["Schedule", "name"],
      ["Cron", "mono"],
      ["Volumes", "name"],
      ["Keep", "number"],
      ["Last run", "name"],
      ["Last success"],
      ["Next run"],
      ["Actions"],
    ];
    return [
      buttons(action("Create a schedule", "schedule-create")),
      table("Scheduled backups", columns, schedules.filter((s) => s.backup_to).map(scheduleRow), "None."),
      table("Scheduled snapshots", columns, schedules.filter((s) => !s.backup_to).map(scheduleRow), "None."),
    ];
  },
};

/**
 * With a `volume`, each backup can also be restored over it.
 * @type {(found: Responses["backups"], none: string, volume?: string) => Element}
 */
export function backupTable({ backups, problem }, none, volume) {
  const rows = (backups ?? []).map(({ id: backup, ...b }) => [
    backup,
    [b.volume_gone ? `${b.volume} (deleted, or of another cluster)` : b.volume, soft(b.claim)],
    bytes(b.size_bytes),
    date(b.snapshot_unix_ms),
    b.schedule ?? "–",
    buttons(
      action("Restore", "restore", { backup }),
      volume && action("Restore over the volume", "restore-into", { volume, backup }),
    ),
  ]);
  return table(
    "Backups in the default repository, newest first",
    [["Backup", "mono"], ["Volume", "name"], ["Size", "number"], ["Taken"], ["Made by", "name"], ["Actions"]],
    rows,
    problem ?? (backups ? none : "Waiting for a backup worker to list the repository."),
  );
}

/** @type {View} */
export const backups = {
  body: async () => [
    buttons(action("Restore a backup", "restore")),
    backupTable(await get("backups"), "None."),
    h(
      "p",
      { class: "soft" },
      "At most 500, refreshed every minute. Other repositories are listed by: ashlar backup list",
    ),
  ],
};

/** @type {View} */
export const mirrors = {
  async body() {
    const rows = (await get("mirrors")).mirrors.map((m) => [
      [m.name, soft(m.volumes.join(", "))],
      m.role,
      m.peer_role ?? "–",
      [pill(m.state), soft(m.problem)],
      lasting(m.lag_ms / 1000),
      lasting(m.interval_seconds),
      m.last_transfer_bytes === null ? "–" : bytes(m.last_transfer_bytes),
    ]);
    return [
      table(
        "Mirrors",
        [
          ["Mirror", "name"],
          ["Role"],
          ["Peer"],
          ["State", "name"],
          ["Lag", "number"],
          ["Interval", "number"],
          ["Last transfer", "number"],
        ],
        rows,
        "None. Create one with: ashlar mirror enable",
      ),
    ];
  },
};
