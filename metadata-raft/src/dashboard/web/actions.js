// The dialog of an action: its form, the server's plan for the values, and then its task.
//
// Invariants:
// - It submits only the values of the plan that it shows. The server checks that again.
// - It acts on the objects of its button, by id, whatever the page shows by then.
// - It submits the settings that it saw when it opened, so that the server refuses a stale form.

/** @import { Catalog, Field, Given, Plan, Task, Values } from "./types.js" */
import { send } from "./api.js";
import { byId, h, identity, input, refocus, render } from "./dom.js";
import { message } from "./format.js";
import { listTasks, taskReport } from "./tasks.js";
import { buttons, notice, pre, soft, withCode } from "./widgets.js";

const TYPING_MS = 200;
const POLL_MS = 500;

/** @type {() => Promise<Catalog>} */
export const getCatalog = async () => (await send("actions")).json();

/** @type {(field: Field, given: string | undefined, initial: string | undefined) => Element} */
function fieldRow({ name, label, hint, required, switch: isSwitch }, given, initial) {
  const common = { name, "aria-describedby": hint && `hint-${name}` };
  const control = isSwitch
    ? input({ ...common, type: "checkbox", value: "true" })
    : input({ ...common, required, readonly: given !== undefined, value: given ?? initial });
  const title = h("span", {}, label, !required && !isSwitch && h("span", { class: "soft" }, " (optional)"));
  return h(
    "div",
    {},
    h("label", { class: isSwitch && "switch" }, isSwitch ? [control, title] : [title, control]),
    hint && given === undefined && h("div", { id: `hint-${name}`, class: "soft hint" }, hint),
  );
}

/** @type {(text: string) => Element} */
const failure = (text) => h("p", { class: "notice danger", role: "alert" }, text);
/** @type {(text: string) => Element} */
const closeButton = (text) => h("button", { type: "button", "data-close": true }, text);

/** @type {(dialog: HTMLDialogElement, first: Task) => Promise<Task>} */
async function follow(dialog, first) {
  const [report, close] = [h("div", { id: "task" }), /** @type {HTMLElement} */ (closeButton("Close"))];
  dialog.replaceChildren(h("h2", { id: "dialog-title" }, first.title), report, buttons(close));
  close.focus();
  let [task, problem] = [first, ""];
  while (dialog.open) {
    const isRunning = task.state === "running";
    render(
      report,
      taskReport(task),
      isRunning && soft("It continues if you close this. See Tasks."),
      problem && failure(problem),
    );
    if (!isRunning) break;
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    try {
      [task, problem] = [(await listTasks()).find(({ id }) => id === first.id) ?? task, ""];
    } catch (error) {
      problem = message(error);
    }
  }
  return task;
}

/** @type {(title: string, opener: Element) => HTMLDialogElement} */
function createDialog(title, opener) {
  const dialog = /** @type {HTMLDialogElement} */ (
    h("dialog", { "aria-labelledby": "dialog-title" }, h("h2", { id: "dialog-title" }, title))
  );
  dialog.addEventListener("click", ({ target }) => {
    if (target instanceof Element && target.matches("[data-close]")) dialog.close();
  });
  dialog.addEventListener("close", () => {
    dialog.remove();
    // A refresh may have replaced the button.
    if (!opener.isConnected) refocus(byId("view"), identity(opener));
  });
  return document.body.appendChild(dialog);
}

/**
 * Opens the form of a button from `widgets.action`. `changed` is called when its task ends, or the
 * dialog closes before that.
 * @type {(catalog: Catalog, opener: Element, changed: (task: Task, action: string, values: Values) => void) => Promise<void>}
 */
export async function openAction(catalog, opener, changed) {
  const spec = catalog.forms.find((form) => form.action === opener.getAttribute("data-action"));
  if (!spec) throw new Error(`the server has no action ${opener.getAttribute("data-action")}`);
  const { action, fields } = spec;
  /** @type {Given} */
  const given = JSON.parse(opener.getAttribute("data-given") ?? "{}");
  const ids = Object.fromEntries(Object.entries(given).map(([field, { id, name }]) => [field, id ?? name]));
  const dialog = createDialog(spec.title, opener);
  const waiting = dialog.appendChild(h("div", {}, soft("Loading…")));
  dialog.showModal();
  /** @type {Values} */
  let seen;
  try {
    seen = await (await send(`actions/state/${action}?${new URLSearchParams(ids)}`)).json();
  } catch (error) {
    return render(waiting, failure(message(error)), buttons(closeButton("Close")));
  }

  const rows = fields.map((field) => fieldRow(field, given[field.name]?.name, seen[field.name]));
  const others = Object.entries(seen).filter(([key]) => !fields.some(({ name }) => name === key));
  const facts = others.map(([key, value]) => `${key} is ${value}`).join("; ");
  const state = facts && h("div", { class: "soft hint state" }, `Now: ${facts}.`);
  const shown = h("div", { id: "plan", "aria-live": "polite" });
  const [confirm, prompt] = [input({ id: "confirm" }), h("span", {})];
  const confirmation = h("label", { hidden: true }, prompt, confirm);
  const problem = h("div", {});
  const run = h("button", { id: "run", class: "primary", disabled: true, hidden: catalog.read_only !== null }, "Run");
  const form = /** @type {HTMLFormElement} */ (
    h(
      "form",
      {},
      rows,
      state,
      shown,
      confirmation,
      problem,
      buttons(run, closeButton(catalog.read_only ? "Close" : "Cancel")),
    )
  );
  /** @type {{ plan: Plan, values: Values } | null} */
  let planned = null;
  let [typing, round] = [0, 0];

  function updateButton() {
    const plan = planned?.plan;
    const isConfirmed = !plan?.destroys || plan.destroys.name === confirm.value.trim();
    run.toggleAttribute("disabled", !plan || plan.kubectl !== null || !isConfirmed);
  }

  /** @type {(plan: Plan) => void} */
  function showPlan({ command, kubectl, destroys, note }) {
    render(
      shown,
      destroys && h("p", { class: "notice danger" }, destroys.what),
      note && notice(withCode(note)),
      soft(kubectl ? "Run this instead:" : "Command:"),
      pre(kubectl ?? command),
      !kubectl && catalog.read_only && soft(withCode(`Not available here: ${catalog.read_only}.`)),
    );
    const mayRun = !kubectl && !catalog.read_only;
    render(prompt, "Type ", h("strong", {}, destroys?.name), " to confirm");
    confirmation.toggleAttribute("hidden", !(mayRun && destroys));
    run.toggleAttribute("hidden", !mayRun);
    run.classList.toggle("danger", destroys !== null);
  }

  async function makePlan() {
    const [mine, typed] = [round, /** @type {Values} */ (Object.fromEntries(new FormData(form)))];
    if (form.matches(":invalid")) return render(shown, soft("Fill in the fields to see the command."));
    // The command sets only what the user changed.
    const kept = fields.filter(({ name, required }) => !required && typed[name]?.trim() === seen[name]);
    for (const { name } of kept) delete typed[name];
    if (
      kept.some(({ name }) => name in seen) &&
      Object.entries(typed).every(([name, text]) => name in ids || !text.trim())
    )
      return render(shown, soft("Change a field to see the command."));
    const values = { ...typed, ...ids };
    try {
      /** @type {Plan} */
      const plan = await (await send(`actions/plan/${action}?${new URLSearchParams(values)}`)).json();
      if (mine !== round) return;
      planned = { plan, values };
      showPlan(plan);
      updateButton();
    } catch (error) {
      if (mine === round) render(shown, failure(message(error)));
    }
  }

  form.addEventListener("input", ({ target }) => {
    if (target !== confirm) {
      [planned, round] = [null, round + 1];
      clearTimeout(typing);
      typing = setTimeout(makePlan, TYPING_MS);
      render(problem);
    }
    updateButton();
  });
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (!planned || run.hasAttribute("hidden")) return;
    const { values, plan } = planned;
    const order = { action, values, seen, command: plan.command, confirm: confirm.value.trim() };
    planned = null;
    updateButton();
    try {
      changed(await follow(dialog, await (await send("actions/tasks", order)).json()), action, values);
    } catch (error) {
      // The next plan may destroy something else.
      confirm.value = "";
      render(problem, failure(message(error)));
      await makePlan();
    }
  });
  waiting.replaceWith(form);
  /** @type {HTMLElement | null} */ (
    form.querySelector("input[name]:not([readonly])") ?? form.querySelector("input, [data-close]")
  )?.focus();
  await makePlan();
}
