// Snapshots, schedules, backups and mirrors.

/** @import { Backup, Child, Column, Named, Responses, Schedule, Snapshot, View } from "./types.js" */
import { get } from "./api.js";
import { h } from "./dom.js";
import { bytes, date, lasting, whole } from "./format.js";
import { action, buttons, mono, pill, searchForm, soft, table, tags, volumeLink } from "./widgets.js";

const query = { filter: "" };
/**
 * The backups that this page deleted. The leader's listing may have them for another minute.
 * @type {Set<string>}
 */
export const deletedBackups = new Set();

/** @type {() => Promise<Responses["backups"]>} */
export async function getBackups() {
  const { backups, problem } = await get("backups");
  return { backups: backups?.filter(({ id }) => !deletedBackups.has(id)) ?? null, problem };
}

/**
 * With a `volume`, it can also be reverted to the snapshot.
 * @type {(snapshot: Snapshot, volume?: Named) => Element}
 */
export function snapshotButtons(snapshot, volume) {
  const isReady = snapshot.state === "ready";
  return buttons(
    isReady && action("Clone", "clone-snapshot", { snapshot }),
    isReady && volume && action("Revert", "revert", { volume, snapshot }),
    snapshot.state !== "deleting" && action("Delete", "snapshot-delete", { snapshot }),
  );
}

/**
 * With a `volume`, the backup can also be restored over it.
 * @type {(backup: Backup, volume?: Named) => Element}
 */
export function backupButtons({ id }, volume) {
  const backup = { name: id };
  return buttons(
    action("Restore", "restore", { backup }),
    volume && action("Restore over the volume", "restore-into", { volume, backup }),
    action("Delete", "backup-delete", { backup }),
  );
}

/** @type {View} */
export const snapshots = {
  tools: (refresh) => searchForm(query, [["filter", "Filter", "snapshot or volume name"]], refresh),
  async body() {
    const { total, snapshots } = await get("snapshots", query);
    const rows = snapshots.map((s) => [
      s.name,
      s.volume_id ? volumeLink({ id: s.volume_id, name: s.volume }) : s.volume,
      pill(s.state),
      bytes(s.size_bytes),
      date(s.created_unix_ms),
      s.group ?? "–",
      // A snapshot outlives its volume, so reverts are on the volume's page.
      snapshotButtons(s),
    ]);
    return [
      table(
        total > rows.length ? `Snapshots, newest ${rows.length} of ${whole(total)}` : "Snapshots, newest first",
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
      ),
    ];
  },
};

/** @type {(schedule: Schedule) => Child[]} */
function scheduleRow(s) {
  const given = { schedule: s };
  return [
    [s.name, s.backup_to && soft(mono(s.backup_to))],
    s.cron,
    s.volume ?? (Object.keys(s.labels).length ? tags(s.labels) : "deleted"),
    [whole(s.keep), s.keep_for && soft(s.keep_for)],
    s.last ? [pill(s.last.outcome), " ", date(s.last.due_unix_ms), soft(s.last.message)] : "–",
    date(s.succeeded_unix_ms),
    s.paused ? pill("paused") : date(s.next_unix_ms),
    buttons(
      action("Edit", "schedule-update", given),
      s.paused ? action("Resume", "schedule-resume", given) : action("Pause", "schedule-pause", given),
      action("Delete", "schedule-delete", given),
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

/** @type {(found: Responses["backups"]) => Element} */
function backupTable({ backups, problem }) {
  const rows = (backups ?? []).map((b) => [
    b.id,
    [
      b.volume_gone ? `${b.volume} (deleted, or of another cluster)` : volumeLink({ id: b.volume_id, name: b.volume }),
      soft(b.claim),
    ],
    bytes(b.size_bytes),
    date(b.snapshot_unix_ms),
    b.schedule ?? "–",
    backupButtons(b),
  ]);
  return table(
    "Backups in the default repository, newest first",
    [["Backup", "mono"], ["Volume", "name"], ["Size", "number"], ["Taken"], ["Made by", "name"], ["Actions"]],
    rows,
    problem ?? (backups ? "None." : "Waiting for a backup worker to list the repository."),
  );
}

/** @type {View} */
export const backups = {
  body: async () => [
    buttons(
      action("Restore a backup", "restore"),
      action("Delete a backup", "backup-delete"),
      action("Free space", "backup-gc"),
    ),
    backupTable(await getBackups()),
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
