// The dashboard. Texts of users are only ever put into text nodes and attributes' values: nothing here makes markup of them.
"use strict";

const REFRESH_MS = 5000;
const VIEWS = ["overview", "volumes", "nodes", "rebuilds", "audit", "snapshots", "schedules", "backups", "mirrors", "trash"];
const PAGE_SIZE = 50;
const $ = (id) => document.getElementById(id);

const samples = [];
const volumes = { filter: "", state: "all", sort: "name", page: 1, total: 0 };
const snapshots = { filter: "" };
let timer = 0;
let round = 0;

// Control and bidirectional characters would hide or reorder the text around them.
const UNPRINTABLE = /[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\u2060\ufeff]/gu;
const printable = (child) => typeof child === "string" ? child.replace(UNPRINTABLE, (c) => `\\u{${c.codePointAt(0).toString(16)}}`) : child;

// Elements: h("td", { class: "number" }, "12", other)
function h(name, attributes, ...children) {
  const svg = ["svg", "path", "line", "text", "title"].includes(name);
  const element = svg ? document.createElementNS("http" + "://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes || {})) {
    if (value !== undefined && value !== null && value !== false) element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined).map(printable));
  return element;
}

// Figures.
function scaled(value, step, units) {
  let at = 0;
  while (value >= step && at < units.length - 1) { value /= step; at += 1; }
  return (value >= 100 || Number.isInteger(value) ? Math.round(value) : value.toPrecision(value >= 10 ? 3 : 2)) + units[at];
}
const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB"]);
const speed = (value) => bytes(value) + "/s";
const count = (value) => scaled(value, 1000, ["", " k", " M"]);
const millis = (value) => value === 0 ? "–" : value >= 1000 ? scaled(value / 1000, 1e9, [" s"]) : scaled(value, 1e9, [" ms"]);
const percent = (part, whole) => whole > 0 ? Math.round(part * 100 / whole) : 0;
function lasting(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const [size, unit] = units.find(([size]) => seconds >= size) || units[3];
  return Math.round(seconds / size) + " " + unit;
}
const clock = (ms) => new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" });
const date = (ms) => ms ? new Date(ms).toLocaleString([], { timeZoneName: "short" }) : "–";
const whole = (number) => number.toLocaleString("en");
const many = (number, one, more) => whole(number) + " " + (number === 1 ? one : more);

const TONES = {
  ok: "good", alive: "good", in_sync: "good", in_use: "good", OK: "good", degraded: "warn", rebuilding: "warn", cordoned: "warn",
  draining: "warn", silent: "bad", stale: "warn", waiting: "bad", failed: "bad", critical: "bad", impaired: "bad", warning: "warn",
  ready: "good", unavailable: "bad", offline: "bad", done: "good", skipped: "warn", paused: "warn",
  mirroring: "good", "initial-sync": "warn", "handing-over": "warn", "handed-over": "warn", resyncing: "warn", "split-brain": "bad",
};
const stateLabel = (state) => state === "silent" ? "unreachable" : state.replace("_", " ");
const pill = (state, text) => h("span", { class: "pill " + (TONES[state] || "") }, text || stateLabel(state));

function table(caption, columns, rows, none) {
  if (rows.length === 0) return h("div", { class: "card" }, h("h2", {}, caption), h("p", { class: "soft" }, none));
  const head = columns.map(([title, kind]) => h("th", { scope: "col", class: kind }, title));
  const body = rows.map((row) => h("tr", {}, row.map((cell, at) =>
    h(at === 0 ? "th" : "td", { scope: at === 0 && "row", class: columns[at][1] }, cell))));
  return h("div", { class: "card scroll" },
    h("table", {}, h("caption", {}, caption), h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
}

function fullness(used, capacity) {
  const share = percent(used, capacity);
  return [h("meter", { min: 0, max: 100, low: 75, high: 85, optimum: 0, value: share, "aria-label": "Used" }),
    h("div", { class: "soft" }, `${bytes(used)} of ${bytes(capacity)}, ${share} %`)];
}

// Lines over time: what = [name, value of a sample], two at most.
function chart(title, what, format) {
  const [width, height, left, top, bottom] = [420, 150, 72, 8, 20];
  const card = h("div", { class: "card" }, h("h2", {}, title,
    what.map(([name], at) => [h("span", { class: at ? "key two" : "key" }), h("span", { class: "soft" }, name)])));
  if (samples.length < 2) {
    card.append(h("p", { class: "soft" }, "No data yet. The leader takes a sample every ten seconds."));
    return card;
  }
  const [from, to] = [samples[0].unix_ms, samples[samples.length - 1].unix_ms];
  const most = Math.max(...samples.flatMap((sample) => what.map(([, value]) => value(sample)))) || 1;
  const x = (ms) => left + (ms - from) / (to - from) * (width - left - 6);
  const y = (value) => height - bottom - value / most * (height - top - bottom);
  const now = samples[samples.length - 1];
  const told = what.map(([name, value]) => `${name} ${format(value(now))}`).join(", ");
  const picture = h("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": `${title}: now ${told}` });
  for (const part of [0, 0.5, 1]) {
    picture.append(h("line", { class: "rule", x1: left, x2: width - 6, y1: y(most * part), y2: y(most * part) }),
      h("text", { x: left - 6, y: y(most * part) + 4, "text-anchor": "end" }, part ? format(most * part) : "0"));
  }
  picture.append(h("text", { x: left, y: height - 5 }, clock(from)),
    h("text", { x: width - 6, y: height - 5, "text-anchor": "end" }, clock(to)));
  what.forEach(([, value], at) => {
    const points = samples.map((sample) => `${x(sample.unix_ms).toFixed(1)} ${y(value(sample)).toFixed(1)}`);
    picture.append(h("path", { class: "line " + (at ? "second" : "first"), d: "M" + points.join("L") }));
  });
  card.append(picture, h("p", { class: "soft" }, "Now: " + told));
  return card;
}

// What the leader says.
async function ask(path, query) {
  const token = sessionStorage.getItem("token");
  const question = query ? "?" + new URLSearchParams(query) : "";
  let answer;
  try {
    answer = await fetch(`api/v1/${path}${question}`, token ? { headers: { Authorization: "Bearer " + token } } : {});
  } catch {
    throw new Error("Cannot reach this metadata member. Retrying.");
  }
  const said = await answer.json().catch(() => ({ error: `HTTP ${answer.status}` }));
  if (answer.ok) return said;
  const problem = new Error(said.error);
  problem.signIn = answer.status === 401;
  throw problem;
}

function health(now) {
  const firing = now.alerts.filter((alert) => alert.firing);
  // An older leader sends alerts, but no health.
  const state = now.health || (firing.length ? "degraded" : "ok");
  const label = { ok: "Healthy", degraded: "Degraded", impaired: "Impaired" }[state];
  const text = firing.length ? `${label}, ${many(firing.length, "alert", "alerts")}` : label;
  const shown = $("health").textContent;
  // Screen readers are told of changes only.
  if (shown !== text) $("health").replaceChildren(pill(state, text));
  document.title = text === "Healthy" ? "Ashlar" : `(${text}) Ashlar`;
  $("about").textContent = `Leader: member ${now.leader_id}, release ${now.release}. ${date(now.unix_ms)}`;
}

function alerts(list) {
  const items = list.map((alert) => h("li", {},
    pill(alert.firing ? alert.severity : "", alert.firing ? alert.severity : "pending"), " ", h("strong", {}, alert.summary),
    alert.subjects.some(Boolean) ? ": " + alert.subjects.join(", ") : "",
    alert.count > alert.subjects.length ? ` and ${alert.count - alert.subjects.length} more` : "",
    h("div", {}, alert.action || ""),
    h("div", { class: "soft" }, `${alert.name}, for ${lasting(alert.seconds)}; see docs/runbooks/${alert.name}.md`)));
  return h("div", { class: "card" }, h("h2", {}, "Alerts"),
    items.length ? h("ul", { class: "pile" }, items) : h("p", { class: "soft" }, "No alerts."));
}

function figure(title, value, ...more) {
  return h("div", { class: "card" }, h("h2", {}, title), h("p", { class: "big" }, value), more.map((text) => h("p", {}, text)));
}

async function overview(now) {
  const known = samples.length ? samples[samples.length - 1].unix_ms : 0;
  const history = await ask("history", { since: known });
  samples.push(...history.samples);
  samples.splice(0, samples.length - 720);
  const { volumes: v, activity: a } = now;
  const total = v.ok + v.degraded + v.waiting;
  const states = (counts) => Object.entries(counts).filter(([, n]) => n > 0).map(([state, n]) => [pill(state, `${whole(n)} ${stateLabel(state)}`), " "]);
  const members = now.members.map((member) => [member.id + (member.id === now.leader_id ? " (leader)" : ""), member.address,
    member.id === now.leader_id ? pill("ok", "online") : member.silent_seconds === null ? pill("silent")
      : member.silent_seconds > 10 ? pill("silent", "unreachable for " + lasting(member.silent_seconds)) : pill("ok", "online")]);
  const pools = now.pools.map((pool) => [pool.name, whole(pool.disks), whole(pool.volumes), fullness(pool.used_bytes, pool.capacity_bytes), bytes(pool.provisioned_bytes)]);
  return [
    now.in_touch ? null : h("p", { class: "notice" }, "The leader has no quorum. This data may be stale, and no changes are possible."),
    alerts(now.alerts),
    h("div", { class: "grid" },
      figure("Volumes", whole(total), states({ ok: v.ok, degraded: v.degraded, waiting: v.waiting }), `${whole(v.attached)} attached`),
      figure("Capacity", percent(now.used_bytes, now.capacity_bytes) + " %", fullness(now.used_bytes, now.capacity_bytes)),
      figure("Storage nodes online", `${whole(now.nodes.alive)} of ${whole(now.nodes.alive + now.nodes.silent)}`, states(now.nodes),
        `${whole(now.disks.alive)} of ${many(now.disks.alive + now.disks.silent + now.disks.failed, "disk", "disks")} online`, states(now.disks)),
      figure("Current I/O", count(a.read_iops + a.write_iops) + " IOPS", `${speed(a.read_bytes_per_second)} read, ${speed(a.write_bytes_per_second)} written`, `${many(a.in_flight, "request", "requests")} in flight`)),
    h("div", { class: "grid charts" },
      chart("Throughput", [["read", (s) => s.read_bytes_per_second], ["written", (s) => s.write_bytes_per_second]], speed),
      chart("Requests per second", [["reads", (s) => s.read_iops], ["writes", (s) => s.write_iops]], count),
      chart("Latency", [["reads", (s) => s.read_ms], ["writes", (s) => s.write_ms]], millis)),
    table("Pools", [["Pool", "name"], ["Disks", "number"], ["Volumes", "number"], ["Used"], ["Provisioned", "number"]], pools, "No pools. Create one with: ashlar pool create NAME"),
    table("Metadata members", [["Member"], ["Address", "mono"], ["State"]], members, ""),
  ];
}

const tags = (labels) => Object.entries(labels).map(([key, value]) => h("span", { class: "tag" }, `${key}=${value}`));
const volumeLink = (volume) => h("a", { href: "#volume/" + volume.id }, volume.name);
const option = (value, text) => h("option", { value, selected: false }, text);

// A search form. `apply` stores the filter text before each refresh; `selects` are [title, element].
function searchForm(value, placeholder, apply, selects = []) {
  const filter = h("input", { id: "filter", type: "search", value, placeholder, autocomplete: "off" });
  const changed = () => { apply(filter.value); refresh(); };
  let typing = 0;
  filter.addEventListener("input", () => { clearTimeout(typing); typing = setTimeout(changed, 250); });
  for (const [, select] of selects) select.addEventListener("change", changed);
  const form = h("form", { class: "tools", role: "search" }, [["Filter", filter], ...selects].map(([title, field]) => h("label", {}, title, field)));
  form.addEventListener("submit", (event) => { event.preventDefault(); changed(); });
  return form;
}

function volumeTools() {
  const state = h("select", {}, ["all", "ok", "degraded", "waiting", "attached", "detached"].map((word) => option(word, word)));
  const sort = h("select", {}, [["name", "name"], ["size", "size"], ["used", "used space"], ["health", "health"], ["iops", "IOPS"], ["bytes", "throughput"], ["latency", "latency"]].map(([value, text]) => option(value, text)));
  state.value = volumes.state;
  sort.value = volumes.sort;
  const apply = (filter) => Object.assign(volumes, { filter, state: state.value, sort: sort.value, page: 1 });
  return searchForm(volumes.filter, "name, claim, label, pool or node", apply, [["State", state], ["Sort by", sort]]);
}

function turn(by) {
  const last = Math.max(1, Math.ceil(volumes.total / PAGE_SIZE));
  const page = Math.min(last, Math.max(1, volumes.page + by));
  if (page !== volumes.page) { volumes.page = page; refresh(); }
}

function progress(rebuild) {
  if (!rebuild) return "";
  const left = rebuild.left_seconds === null ? "" : `, ${lasting(rebuild.left_seconds)} left`;
  return ` ${Math.floor(rebuild.percent)} %${left}`;
}

async function volumeList() {
  const { filter, state, sort, page } = volumes;
  const found = await ask("volumes", { filter, state, sort, page, page_size: PAGE_SIZE });
  volumes.total = found.total;
  const rows = found.volumes.map((v) => [
    [volumeLink(v), h("div", {}, v.claim || ""), h("div", {}, tags(v.labels))],
    [pill(v.health), h("div", { class: "soft" }, v.health_reason || "")], v.pool, bytes(v.size_bytes), bytes(v.used_bytes), v.attached_to.join(", ") || "–",
    count(v.activity.read_iops + v.activity.write_iops), speed(v.activity.read_bytes_per_second + v.activity.write_bytes_per_second),
    millis(Math.max(v.activity.read_p99_ms, v.activity.write_p99_ms)),
    h("div", { class: "where" }, v.replicas.map((r) => v.offline_disk_ids?.includes(r.disk_id) ? { ...r, state: "offline" } : r).map((r) =>
      h("span", { class: "pill " + TONES[r.state], title: `${r.path}: ${r.state.replace("_", " ")}, ${bytes(r.used_bytes)}` },
        r.node + (r.state === "in_sync" ? "" : `: ${r.state}`) + progress(r.rebuild)))),
  ]);
  const first = (found.page - 1) * found.page_size;
  const buttons = [["Previous", -1, found.page <= 1], ["Next", 1, first + rows.length >= found.total]].map(([text, by, disabled]) => {
    const button = h("button", { type: "button", disabled }, text);
    button.addEventListener("click", () => turn(by));
    return [button, " "];
  });
  const shown = rows.length ? `Volumes ${first + 1} to ${first + rows.length} of ${whole(found.total)}` : "Volumes";
  const columns = [["Volume", "name"], ["Health"], ["Pool"], ["Size", "number"], ["Used", "number"], ["Attached to", "name"], ["IOPS", "number"], ["Throughput", "number"], ["p99", "number"], ["Replicas on"]];
  return [table(shown, columns, rows, "No matching volumes."), h("p", {}, buttons)];
}

async function nodeList() {
  const { nodes } = await ask("nodes");
  const rows = nodes.flatMap((node) => {
    const name = [node.name, node.zone && h("div", { class: "soft" }, node.zone)];
    const state = [pill(node.state), " ", node.service === "in_use" ? null : pill(node.service), node.state === "silent" ? h("div", { class: "soft" }, "for " + lasting(node.silent_seconds)) : null];
    if (node.disks.length === 0) return [[name, state, "–", "", "", "", "", ""]];
    return node.disks.map((disk, at) => [at ? h("span", { class: "soft" }, node.name) : name, at ? "" : state, h("span", { class: "mono" }, disk.path),
      [pill(disk.state), " ", disk.service === "in_use" ? null : pill(disk.service), disk.bad_blocks_found ? h("div", { class: "soft" }, many(disk.bad_blocks_found, "bad block", "bad blocks")) : null],
      fullness(disk.used_bytes, disk.capacity_bytes), whole(disk.replicas), count(disk.activity.read_iops + disk.activity.write_iops),
      speed(disk.activity.read_bytes_per_second + disk.activity.write_bytes_per_second)]);
  });
  return [table("Nodes and disks", [["Node", "name"], ["State"], ["Disk"], ["Disk state"], ["Used"], ["Replicas", "number"], ["IOPS", "number"], ["Throughput", "number"]], rows, "No node is registered.")];
}

async function rebuildList() {
  const found = await ask("rebuilds");
  const rows = found.rebuilds.map((r) => [r.volume, pill(r.state), r.node, h("span", { class: "mono" }, r.path),
    r.rebuild ? [h("progress", { max: 100, value: r.rebuild.percent, "aria-label": "Compared" }), h("div", { class: "soft" }, Math.floor(r.rebuild.percent) + " %")] : "queued",
    r.rebuild ? lasting(r.rebuild.left_seconds) : "–"]);
  const notes = [found.waiting ? `${many(found.waiting, "replica is", "replicas are")} queued to move.` : null,
    found.unplaced ? `No eligible disk for ${many(found.unplaced, "replica", "replicas")}: ${found.unplaced_reason}` : null].filter(Boolean);
  const title = found.total > rows.length ? `Out-of-sync replicas (${rows.length} of ${found.total})` : "Out-of-sync replicas";
  return [...notes.map((note) => h("p", { class: "notice" }, note)),
    table(title, [["Volume", "name"], ["State"], ["Node"], ["Disk"], ["Progress"], ["Time left", "number"]], rows, "None.")];
}

async function auditList() {
  const { entries } = await ask("audit", { limit: 300 });
  const rows = entries.map((e) => [date(e.unix_ms), e.name ? `${e.role} ${e.name}` : "–", e.method, e.object, [pill(e.outcome), h("div", { class: "soft" }, e.why)]]);
  return [table("Audit log, newest first", [["Time"], ["Caller", "name"], ["Operation"], ["Object", "name"], ["Outcome", "name"]], rows,
    "No changes under this leader. Earlier entries are in the other members' logs."),
  h("p", { class: "soft" }, "These are the leader's most recent entries. The members' logs have the full history.")];
}

const snapshotTools = () => searchForm(snapshots.filter, "snapshot or volume name", (filter) => { snapshots.filter = filter; });

async function snapshotList() {
  const found = await ask("snapshots", snapshots);
  const rows = found.snapshots.map((s) => [s.name, s.volume, pill(s.state), bytes(s.size_bytes), date(s.created_unix_ms), s.group || "–"]);
  const title = found.total > rows.length ? `Snapshots, newest ${rows.length} of ${whole(found.total)}` : "Snapshots, newest first";
  return [table(title, [["Snapshot", "name"], ["Volume", "name"], ["State"], ["Size", "number"], ["Taken"], ["Group", "name"]], rows, "No matching snapshots.")];
}

async function scheduleList() {
  const { schedules } = await ask("schedules");
  const row = (s) => [[s.name, s.backup_to && h("div", { class: "soft mono" }, s.backup_to)], s.cron,
    s.volume || (Object.keys(s.labels).length ? tags(s.labels) : "deleted"), whole(s.keep),
    s.last ? [pill(s.last.outcome), " ", date(s.last.due_unix_ms), h("div", { class: "soft" }, s.last.message)] : "–",
    date(s.succeeded_unix_ms), s.paused ? pill("paused") : date(s.next_unix_ms)];
  const columns = [["Schedule", "name"], ["Cron", "mono"], ["Volumes", "name"], ["Keep", "number"], ["Last run", "name"], ["Last success"], ["Next run"]];
  return [table("Scheduled backups", columns, schedules.filter((s) => s.backup_to).map(row), "None. Create one with: ashlar schedule create --backup-to URL"),
    table("Scheduled snapshots", columns, schedules.filter((s) => !s.backup_to).map(row), "None. Create one with: ashlar schedule create")];
}

async function backupList() {
  const { backups, problem } = await ask("backups");
  const rows = (backups || []).map((b) => [b.id, [b.volume, h("div", { class: "soft" }, b.claim || "")], bytes(b.size_bytes), date(b.snapshot_unix_ms), b.schedule || "–"]);
  return [table("Backups in the default repository, newest first", [["Backup", "mono"], ["Volume", "name"], ["Size", "number"], ["Taken"], ["Made by", "name"]], rows,
    problem || (backups ? "None." : "Waiting for a backup worker to list the repository.")),
  h("p", { class: "soft" }, "At most 500, refreshed every minute. Other repositories are listed by: ashlar backup list")];
}

async function mirrorList() {
  const { mirrors } = await ask("mirrors");
  const rows = mirrors.map((m) => [[m.name, h("div", { class: "soft" }, m.volumes.join(", "))], m.role, m.peer_role || "–",
    [pill(m.state), h("div", { class: "soft" }, m.problem || "")], lasting(m.lag_ms / 1000), lasting(m.interval_seconds),
    m.last_transfer_bytes === null ? "–" : bytes(m.last_transfer_bytes)]);
  return [table("Mirrors", [["Mirror", "name"], ["Role"], ["Peer"], ["State", "name"], ["Lag", "number"], ["Interval", "number"], ["Last transfer", "number"]], rows,
    "None. Create one with: ashlar mirror enable")];
}

// The address is #volume/ and a name, an id or NAMESPACE/CLAIM.
async function volumePage() {
  const v = await ask("volume", { volume: location.hash.slice("#volume/".length) });
  const { backups, problem } = await ask("backups").catch((error) => ({ problem: error.message }));
  const pods = v.pods ? v.pods.join(", ") || "None" : "Not reported";
  const waits = v.waits.map((w) => [w.operation, w.disk || "–", lasting(w.seconds), w.waits_for, w.way_out]);
  const replicas = v.replicas.map((r) => [r.node, h("span", { class: "mono" }, r.path),
    [pill(v.offline_disk_ids.includes(r.disk_id) ? "offline" : r.state), progress(r.rebuild)], whole(r.groups), bytes(r.used_bytes)]);
  const taken = v.snapshots.map((s) => [s.name, pill(s.state), bytes(s.size_bytes), date(s.created_unix_ms)]);
  const saved = (backups || []).filter((b) => b.volume === v.name).map((b) => [b.id, bytes(b.size_bytes), date(b.snapshot_unix_ms), b.schedule || "–"]);
  return [
    h("div", { class: "card" }, h("h2", {}, "Volume " + v.name, v.kind === "live" ? "" : ` (${v.kind})`),
      h("p", {}, pill(v.health), " ", v.health_reason), h("p", {}, "Claim: " + (v.claim || "None")), h("p", {}, "Pods: " + pods),
      h("p", {}, "Attached to: " + (v.attached_to.join(", ") || "None")),
      h("p", {}, `${bytes(v.size_bytes)} in pool ${v.pool}; ${bytes(v.used_bytes)} used by all replicas`), h("div", {}, tags(v.labels))),
    table("Waits for", [["Operation"], ["Disk", "name"], ["For", "number"], ["Cause", "name"], ["What ends it", "name"]], waits, "Nothing."),
    table("Replicas", [["Node", "name"], ["Disk"], ["State"], ["Groups", "number"], ["Used", "number"]], replicas, "None."),
    table("Snapshots, newest first", [["Snapshot", "name"], ["State"], ["Size", "number"], ["Taken"]], taken, "None."),
    table("Backups in the default repository", [["Backup", "mono"], ["Size", "number"], ["Taken"], ["Made by", "name"]], saved,
      problem || (backups ? "None among the newest 500." : "Waiting for a backup worker to list the repository.")),
  ];
}

async function trashList() {
  const found = await ask("trash");
  const rows = found.volumes.map((v) => [[volumeLink(v), h("div", { class: "soft mono" }, v.id)], v.claim || "–", pill(v.health),
    bytes(v.size_bytes), bytes(v.used_bytes), date(v.deleted_unix_ms), date(v.expires_unix_ms)]);
  const title = found.total > rows.length ? `Trash, newest ${rows.length} of ${whole(found.total)}` : "Trash, newest first";
  return [table(title, [["Volume", "name"], ["Claim", "name"], ["Health"], ["Size", "number"], ["Used", "number"], ["Deleted"], ["Expires"]], rows, "The trash is empty."),
    h("p", { class: "soft" }, "Restore a volume with: ashlar trash restore")];
}

function current() {
  if (location.hash.startsWith("#volume/")) return "volume";
  return VIEWS.includes(location.hash.slice(1)) ? location.hash.slice(1) : "overview";
}

async function refresh() {
  clearTimeout(timer);
  const mine = ++round;
  const name = current();
  try {
    const now = await ask("overview");
    const body = await { overview: () => overview(now), volumes: volumeList, nodes: nodeList, rebuilds: rebuildList, audit: auditList, snapshots: snapshotList, schedules: scheduleList, backups: backupList, mirrors: mirrorList, trash: trashList, volume: volumePage }[name]();
    if (mine !== round) return;
    health(now);
    show(name, body.filter(Boolean));
    $("problem").hidden = true;
    $("sign-in").hidden = true;
  } catch (problem) {
    if (mine !== round) return;
    if (problem.signIn) return signIn(problem.message);
    $("problem").textContent = problem.message;
    $("problem").hidden = false;
  }
  if (!document.hidden) timer = setTimeout(refresh, REFRESH_MS);
}

// The tools of a view stay as they are, so that typing goes on; the rest is replaced.
function show(name, body) {
  const view = $("view");
  if (view.dataset.name !== name) {
    view.dataset.name = name;
    const tools = { volumes: volumeTools, snapshots: snapshotTools }[name];
    view.replaceChildren(...(tools ? [tools()] : []), h("div", { id: "body" }));
  }
  const left = [...view.querySelectorAll(".scroll")].map((part) => part.scrollLeft);
  const focused = [...view.querySelectorAll("#body button, #body a")].indexOf(document.activeElement);
  $("body").replaceChildren(...body);
  view.querySelectorAll(".scroll").forEach((part, at) => { part.scrollLeft = left[at] || 0; });
  if (focused >= 0) view.querySelectorAll("#body button, #body a")[focused]?.focus();
}

function signIn(why) {
  sessionStorage.removeItem("token");
  $("view").replaceChildren();
  delete $("view").dataset.name;
  $("health").replaceChildren();
  $("why").textContent = why;
  $("problem").hidden = true;
  $("sign-in").hidden = false;
  $("token").focus();
}

function navigate() {
  const name = current();
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === "#" + name) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  refresh();
}

// `ashlar dashboard` puts the token behind the address, where no server sees it.
function takeToken() {
  const given = /^#token=([\w-]+)$/.exec(location.hash);
  if (!given) return;
  sessionStorage.setItem("token", given[1]);
  history.replaceState(null, "", location.pathname);
}

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.altKey || event.metaKey || event.target.matches("input, select, textarea")) return;
  const view = VIEWS[event.key === "0" ? 9 : Number(event.key) - 1];
  if (view) location.hash = view;
  else if (event.key === "r") refresh();
  else if (event.key === "/" && $("filter")) { event.preventDefault(); $("filter").focus(); }
  else if (event.key === "n" && current() === "volumes") turn(1);
  else if (event.key === "p" && current() === "volumes") turn(-1);
});
$("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value.trim());
  $("token").value = "";
  refresh();
});
window.addEventListener("hashchange", () => { if (location.hash !== "#main") { takeToken(); navigate(); } });
document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
takeToken();
navigate();
