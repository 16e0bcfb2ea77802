// The dialog of an action: its form, the server's plan for the values, and then its task.
//
// Invariant: it submits only the values of the plan that it shows. The server checks that again.

/** @import { Catalog, Field, Plan, Task, Values } from "./types.js" */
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

/** @type {(dialog: HTMLDialogElement, first: Task, changed: () => void) => Promise<void>} */
async function follow(dialog, first, changed) {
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
    if (!isRunning) return changed();
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    try {
      [task, problem] = [(await listTasks()).find(({ id }) => id === first.id) ?? task, ""];
    } catch (error) {
      problem = message(error);
    }
  }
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
 * Opens the form of a button from `widgets.action`. `changed` is called when its task ends.
 * @type {(catalog: Catalog, opener: Element, changed: () => void) => void}
 */
export function openAction(catalog, opener, changed) {
  const action = opener.getAttribute("data-action");
  /** @type {(name: string) => Values} */
  const data = (name) => JSON.parse(opener.getAttribute(name) ?? "{}");
  const [given, defaults] = [data("data-given"), data("data-defaults")];
  const spec = catalog.forms.find((form) => form.action === action);
  if (!spec) throw new Error(`the server has no action ${action}`);
  const volumeId = given.volume && byId("view").querySelector("[data-volume-id]")?.getAttribute("data-volume-id");

  const rows = spec.fields.map((field) => fieldRow(field, given[field.name], defaults[field.name]));
  const shown = h("div", { id: "plan", "aria-live": "polite" });
  const [confirm, prompt] = [input({ id: "confirm" }), h("span", {})];
  const confirmation = h("label", { hidden: true }, prompt, confirm);
  const problem = h("div", {});
  const run = h("button", { id: "run", class: "primary", disabled: true, hidden: catalog.read_only !== null }, "Run");
  const form = /** @type {HTMLFormElement} */ (
    h("form", {}, rows, shown, confirmation, problem, buttons(run, closeButton(catalog.read_only ? "Close" : "Cancel")))
  );
  const dialog = createDialog(spec.title, opener);
  /** @type {{ plan: Plan, values: object } | null} */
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
    const [mine, values] = [round, /** @type {Values} */ (Object.fromEntries(new FormData(form)))];
    if (form.matches(":invalid")) return render(shown, soft("Fill in the fields to see the command."));
    try {
      /** @type {Plan} */
      const plan = await (await send(`actions/plan/${action}?${new URLSearchParams(values)}`)).json();
      if (mine !== round) return;
      // A destructive command names its volume by id.
      if (volumeId && plan.destroys && !plan.command.includes(volumeId)) {
        throw new Error("The volume on this page is gone, and another one has its name. Reload the page.");
      }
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
    const order = { action, values: planned.values, command: planned.plan.command, confirm: confirm.value.trim() };
    planned = null;
    updateButton();
    try {
      await follow(dialog, await (await send("actions/tasks", order)).json(), changed);
    } catch (error) {
      render(problem, failure(message(error)));
      await makePlan();
    }
  });
  dialog.append(form);
  dialog.showModal();
  /** @type {HTMLElement | null} */ (form.querySelector("input[name]:not([readonly])"))?.focus();
  void makePlan();
}
