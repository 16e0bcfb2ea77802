// The page's entry point: navigation, refreshes, keys and sign-in.

/** @import { Catalog, Child, Member, Overview, Task, Values, View } from "./types.js" */
import { getCatalog, openAction } from "./actions.js";
import { ApiError, get } from "./api.js";
import { nodes, rebuilds } from "./cluster.js";
import { byId, h, onClick, render } from "./dom.js";
import { audit, events } from "./events.js";
import { message } from "./format.js";
import { clearHealth, showHealth, showOutage, showUnknown } from "./health.js";
import { memberReport, overview } from "./overview.js";
import { backups, deletedBackups, mirrors, schedules, snapshots } from "./protection.js";
import { runbooks } from "./runbooks.js";
import { space } from "./space.js";
import { cancel, download, tasks } from "./tasks.js";
import { trash, turnPage, volume, volumes } from "./volumes.js";
import { notice } from "./widgets.js";

const REFRESH_MS = 5000;
/** @type {Map<string, View>} */
const VIEWS = new Map(
  Object.entries({
    overview,
    volumes,
    volume,
    nodes,
    rebuilds,
    audit,
    snapshots,
    schedules,
    backups,
    mirrors,
    trash,
    events,
    space,
    runbooks,
    tasks,
  }),
);

/** @type {Catalog | null} */
let catalog = null;
/**
 * Set while the cluster gives no overview. Navigation then shows what a member knows at once,
 * because the next overview may take long to fail.
 * @type {{ member: Member | null } | null}
 */
let outage = null;
let [timer, round, fragment] = [0, 0, ""];

function current() {
  const [name = "", ...rest] = fragment.split("/");
  const view = VIEWS.get(name);
  return view ? { name, view, subject: rest.join("/") } : { name: "overview", view: overview, subject: "" };
}

/** @type {(error?: unknown) => void} */
function showProblem(error) {
  render(byId("problem"), error ? message(error) : null);
  byId("problem").hidden = !error;
}

/** @type {(body: Child[]) => void} */
function show(body) {
  const [parent, { view }] = [byId("view"), current()];
  if (parent.dataset.name !== fragment) {
    parent.dataset.name = fragment;
    parent.replaceChildren(...(view.tools ? [view.tools(refresh)] : []), h("div", { id: "body" }));
  }
  render(byId("body"), body);
}

/** @type {(why: string) => void} */
function signIn(why) {
  sessionStorage.removeItem("token");
  catalog = null;
  byId("view").replaceChildren();
  delete byId("view").dataset.name;
  clearHealth();
  showProblem();
  render(byId("mode"));
  render(byId("why"), why);
  byId("sign-in").hidden = false;
  byId("token").focus();
}

/** @type {(isCurrent: () => boolean) => Promise<void>} */
async function showWithoutLeader(isCurrent) {
  const { view, subject } = current();
  const body = view.alone
    ? await view.alone(subject).catch((error) => [notice(message(error))])
    : memberReport(outage?.member ?? null);
  if (isCurrent()) show(body);
}

/** @type {(isCurrent: () => boolean) => Promise<void>} */
async function load(isCurrent) {
  const { view, subject } = current();
  if (outage) void showWithoutLeader(() => isCurrent() && outage !== null);
  /** @type {Overview} */
  let now;
  try {
    catalog ??= await getCatalog();
    byId("sign-in").hidden = true;
    render(byId("mode"), catalog.read_only ? "Read-only" : `Acting as ${catalog.user ?? "an administrator"}`);
    now = await get("overview");
  } catch (error) {
    if (!isCurrent() || (error instanceof ApiError && error.status === 401)) throw error;
    if (error instanceof ApiError && error.status === 403) {
      clearHealth();
      throw error;
    }
    if (!outage) showUnknown();
    showProblem(`No current data from the leader: ${message(error)}`);
    const member = await get("member").catch(() => null);
    if (!isCurrent()) return;
    showOutage(member);
    outage = { member };
    return showWithoutLeader(isCurrent);
  }
  if (!isCurrent()) return;
  outage = null;
  showHealth(now);
  const body = await view.body(subject, now);
  if (!isCurrent()) return;
  show(body);
  showProblem();
}

async function refresh() {
  clearTimeout(timer);
  round += 1;
  const mine = round;
  try {
    await load(() => mine === round);
  } catch (error) {
    if (mine !== round) return;
    if (error instanceof ApiError && error.status === 401) return signIn(error.message);
    show([]);
    showProblem(error);
  }
  if (mine === round && !document.hidden) timer = setTimeout(refresh, REFRESH_MS);
}

/**
 * Marks a view and its group, and offers the other views of that group.
 * @type {(name: string) => void}
 */
function showPlace(name) {
  const views = document.querySelector(`#views a[href="#${name === "volume" ? "volumes" : name}"]`);
  const group = views?.parentElement;
  const first = group?.querySelector("a")?.getAttribute("href");
  for (const other of byId("views").children) other.toggleAttribute("hidden", other !== group);
  for (const link of document.querySelectorAll("nav a")) link.removeAttribute("aria-current");
  views?.setAttribute("aria-current", name === "volume" ? "true" : "page");
  document.querySelector(`#groups a[href="${first}"]`)?.setAttribute("aria-current", "true");
}

function navigate() {
  // `ashlar dashboard` puts the token behind the address, where no server sees it.
  const token = /^#token=([\w-]+)$/.exec(location.hash)?.[1];
  if (token) {
    sessionStorage.setItem("token", token);
    catalog = null;
    history.replaceState(null, "", location.pathname);
  }
  if (location.hash !== "#main") fragment = location.hash.slice(1);
  showPlace(current().name);
  void refresh();
}

/** @type {(by: number) => void} */
function turn(by) {
  if (current().view !== volumes) return;
  turnPage(by);
  void refresh();
}

/** @type {(task: Task, action: string, values: Values) => void} */
function afterAction({ state }, action, values) {
  if (state === "done" && action === "backup-delete") deletedBackups.add(values.backup ?? "");
  const list = { "volume-delete": "#volumes", "trash-purge": "#trash" }[action];
  // The page's volume is gone, and its name may pass to another.
  if (state === "done" && list && current().view === volume) location.hash = list;
  else void refresh();
}

document.addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof Element && event.target.matches("input, select, textarea");
  if (event.ctrlKey || event.altKey || event.metaKey || isTyping || document.querySelector("dialog")) return;
  const link = [...document.querySelectorAll("nav a")].find((a) => a.getAttribute("aria-keyshortcuts") === event.key);
  const filter = document.getElementById("filter");
  if (link instanceof HTMLElement) link.click();
  else if (event.key === "r") void refresh();
  else if (event.key === "n") turn(1);
  else if (event.key === "p") turn(-1);
  else if (event.key === "/" && filter) {
    event.preventDefault();
    filter.focus();
  }
});
onClick("data-turn", (by) => turn(Number(by)));
onClick("data-action", (_, button) => catalog && openAction(catalog, button, afterAction));
onClick("data-cancel", (id, button) => cancel(id).then(refresh, (error) => button.after(notice(message(error)))));
onClick("data-download", (id, button) =>
  download(id, button.getAttribute("data-key") ?? "").catch((error) => button.after(notice(message(error)))),
);
byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  const field = /** @type {HTMLInputElement} */ (byId("token"));
  sessionStorage.setItem("token", field.value.trim());
  field.value = "";
  void refresh();
});
window.addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
navigate();
