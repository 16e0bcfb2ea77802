// The timeline of a volume's restore points, with the space that each snapshot alone holds.

/** @import { Backup, Child, Responses, Share, Snapshot } from "./types.js" */
import { ApiError, get } from "./api.js";
import { h } from "./dom.js";
import { bytes, date, many, message } from "./format.js";
import { backupButtons, snapshotButtons } from "./protection.js";
import { card, mono, pill, soft, withCode } from "./widgets.js";

/** The storage daemons walk the volume's metadata for each measurement. */
const MEASURE_MS = 60000;
/** A failure may be due to a snapshot that is being taken or deleted. */
const RETRY_MS = 10000;
/** How long a refresh waits for a measurement. A later refresh shows a slower one. */
const WAIT_MS = 1000;

/** @typedef {Responses["volume"]} Detail */
/** @typedef {{ space?: Responses["volume-space"], problem?: string }} Measured */
/** @type {{ key: string, expires: number, result: Measured, done: Promise<void> } | null} */
let last = null;

/** @type {(volume: Detail) => Promise<Measured>} */
async function measure({ id, snapshots }) {
  if (snapshots.length === 0) return {};
  // A deletion passes shared blocks on to the neighbours.
  const key = JSON.stringify([id, snapshots.map((s) => [s.id, s.state, s.clones])]);
  if (last?.key !== key || last.expires < performance.now()) {
    const next = { key, expires: Infinity, result: last?.key === key ? last.result : {}, done: Promise.resolve() };
    next.done = get("volume-space", { volume: id })
      .then(
        (space) => ({ space }),
        (error) => ({ problem: explain(error, id) }),
      )
      .then((result) => {
        next.result = result;
        next.expires = performance.now() + ("space" in result ? MEASURE_MS : RETRY_MS);
      });
    last = next;
  }
  const mine = last;
  await Promise.race([mine.done, new Promise((resolve) => setTimeout(resolve, WAIT_MS))]);
  return mine.result;
}

/** @type {(error: unknown, id: string) => string} */
const explain = (error, id) =>
  // A member lacks this view, and a volume in the trash cannot be measured.
  error instanceof ApiError && error.status === 404
    ? `For the space of each snapshot, run \`ashlar volume space ${id}\`.`
    : `The snapshots' space is unknown: ${message(error)}`;

/** @type {(share: Share) => Child} */
const amount = (share) => [
  h("strong", {}, bytes(share.unique_bytes)),
  share.unique_bytes_with_replicas > share.unique_bytes &&
    ` (${bytes(share.unique_bytes_with_replicas)} with replicas)`,
];

/** @type {(kind: string, time: string, ...children: Child[]) => Element} */
const entry = (kind, time, ...children) =>
  h("li", { class: kind }, h("time", { class: "soft" }, time), h("div", {}, children));

/** @type {(snapshot: Snapshot, share: Share | undefined, live: Detail | undefined) => Element} */
function snapshotEntry(snapshot, share, live) {
  const { name, state, clones, group } = snapshot;
  return entry(
    "snapshot",
    date(snapshot.created_unix_ms),
    h(
      "div",
      {},
      h("div", {}, "Snapshot ", h("strong", {}, name), " ", state !== "ready" && pill(state)),
      clones
        ? soft(`Frees nothing while ${many(clones, "clone uses", "clones use")} it`)
        : share && soft("Alone holds ", amount(share)),
      group && soft(`In group ${group}`),
    ),
    snapshotButtons(snapshot, live),
  );
}

/** @type {(backup: Backup, live: Detail | undefined) => Element} */
const backupEntry = (backup, live) =>
  entry(
    "backup",
    date(backup.snapshot_unix_ms),
    h("div", {}, h("div", {}, "Backup ", mono(backup.id)), backup.schedule && soft(`Made by ${backup.schedule}`)),
    backupButtons(backup, live),
  );

/**
 * The snapshots and the backups of a volume. `isLive` offers to put them back in place.
 * @type {(volume: Detail, listing: Responses["backups"], isLive: boolean) => Promise<Element>}
 */
export async function restorePoints(volume, { backups, problem }, isLive) {
  const { space, problem: unmeasured } = await measure(volume);
  const shares = new Map(space?.snapshots.map((share) => [share.snapshot_id, share]));
  const live = isLive ? volume : undefined;
  const points = [
    ...(backups ?? [])
      .filter((backup) => backup.volume_id === volume.id)
      .map((backup) => ({ at: backup.snapshot_unix_ms, item: backupEntry(backup, live) })),
    ...volume.snapshots.map((s) => ({ at: s.created_unix_ms, item: snapshotEntry(s, shares.get(s.id), live) })),
  ];
  const items = points.sort((a, b) => b.at - a.at).map(({ item }) => item);
  const now = isLive && space && entry("now", "Now", soft(amount(space.head), " written since the newest snapshot"));
  const remarks = [
    unmeasured,
    ...(space?.missing ?? []).map(({ group, reason }) => `Replica group ${group} is not counted: ${reason}.`),
    space && "Deleting a snapshot frees what it alone holds.",
    problem
      ? `Backups are not listed: ${problem}`
      : backups
        ? "Backups come from the newest 500 of the default repository."
        : "Waiting for a backup worker to list the repository.",
  ];
  return card(
    "Restore points, newest first",
    items.length ? h("ol", { id: "points", class: "timeline" }, now, items) : h("p", {}, "None."),
    remarks.map((text) => text && h("p", { class: "soft hint" }, withCode(text))),
  );
}
