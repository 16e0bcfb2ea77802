// The health badge and the footer.
//
// Invariant: the badge says "Healthy" only if the leader's latest response does, and is recent.

/** @import { Member, Overview } from "./types.js" */
import { byId, render } from "./dom.js";
import { date, many } from "./format.js";
import { pill } from "./widgets.js";

/** Two refreshes. It also passes in a hidden tab, which does not refresh. */
const FRESH_MS = 10000;
const LABELS = { ok: "Healthy", degraded: "Degraded", impaired: "Impaired" };
let expiry = 0;

/** @type {(state: string, text: string) => void} */
function badge(state, text) {
  clearTimeout(expiry);
  render(byId("health"), text && pill(state, text));
  document.title = state === "ok" || !text ? "Ashlar" : `(${text}) Ashlar`;
}

/** @type {(now: Overview) => void} */
export function showHealth(now) {
  const firing = now.alerts.filter((alert) => alert.firing).length;
  // An older leader sends alerts, but no health.
  const state = now.in_touch ? (now.health ?? (firing ? "degraded" : "ok")) : "impaired";
  badge(state, firing ? `${LABELS[state]}, ${many(firing, "alert", "alerts")}` : LABELS[state]);
  render(byId("about"), `Leader: member ${now.leader_id}, release ${now.release}. ${date(now.unix_ms)}`);
  expiry = setTimeout(showUnknown, FRESH_MS);
}

export function showUnknown() {
  badge("unknown", "Unknown: no recent response");
}

/**
 * For a cluster that gives no overview. `member` is one that still responds.
 * @type {(member: Member | null) => void}
 */
export function showOutage(member) {
  if (!member) badge("unavailable", "Unreachable");
  else if (member.problem) badge("impaired", "Impaired: no metadata leader");
  else badge("unknown", "Unknown: waiting for the leader");
  render(byId("about"), member && `Member ${member.id}, release ${member.release}.`);
}

export function clearHealth() {
  badge("", "");
  render(byId("about"));
}
