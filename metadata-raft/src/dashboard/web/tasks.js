// Tasks: the commands that this dashboard runs or ran.

/** @import { Child, Task, View } from "./types.js" */
import { ApiError, send } from "./api.js";
import { h } from "./dom.js";
import { date, lasting } from "./format.js";
import { buttons, card, pill, pre, soft, withCode } from "./widgets.js";

/** @type {() => Promise<Task[]>} */
export const listTasks = async () => (await (await send("actions/tasks")).json()).tasks;

/** @type {(id: string) => Promise<Response>} */
export const cancel = (id) => send(`actions/tasks/${id}/cancel`, {});

/** @type {(task: Task) => Child} */
function cancellation({ id, cancel_requested, stop_command }) {
  if (cancel_requested) return soft("Cancelled; waiting for the command to clean up.");
  const then = stop_command ? `, and then runs \`${stop_command}\`` : "";
  return [
    buttons(h("button", { type: "button", "data-cancel": id, "data-key": `cancel-${id}` }, "Cancel the task")),
    h("div", { class: "soft hint" }, withCode(`That interrupts the command like Ctrl-C${then}.`)),
  ];
}

/** @type {(task: Task) => Child[]} */
export function taskReport(task) {
  const seconds = Math.max(0, (task.ended_unix_ms ?? Date.now()) - task.started_unix_ms) / 1000;
  // The command draws a bar of characters before its percentage, which is 100 until it knows the
  // total.
  const progress = task.progress?.includes("/0 B") ? undefined : task.progress?.replace(/\[[=> ]*\] *|,$/g, "");
  return [
    pre(task.command),
    h(
      "p",
      {},
      h("span", { role: "status" }, pill(task.state)),
      h("span", { class: "soft" }, ` ${lasting(seconds)}, from ${date(task.started_unix_ms)}`),
    ),
    task.state === "running" &&
      h(
        "div",
        {},
        h("progress", { max: 100, value: progress?.match(/(\d+)%/)?.[1], "aria-label": "Progress" }),
        soft(progress),
      ),
    task.state === "running" && cancellation(task),
    task.output.length > 0 && h("div", { class: "output" }, pre(task.output.join("\n"))),
    task.state === "done" &&
      task.file &&
      buttons(
        h("button", { type: "button", "data-download": task.id, "data-key": task.file }, `Download ${task.file}`),
      ),
  ];
}

/**
 * Saves a task's file. A link would not send the token.
 * @type {(id: string, name: string) => Promise<void>}
 */
export async function download(id, name) {
  const href = URL.createObjectURL(await (await send(`actions/tasks/${id}/file`)).blob());
  /** @type {HTMLElement} */ (h("a", { href, download: name })).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

async function body() {
  try {
    const list = await listTasks();
    return list.length
      ? list.map((task) => card(task.title, taskReport(task)))
      : [card("Tasks", soft("This dashboard has run no command yet."))];
  } catch (error) {
    if (error instanceof ApiError && error.status === 403)
      return [card("Tasks", soft(withCode(`None: ${error.message}.`)))];
    throw error;
  }
}

/** @type {View} */
export const tasks = { body, alone: body };
