// The runbooks, from the subset of Markdown that they use. It builds elements, so no HTML string
// reaches the page.

/** @import { Child, View } from "./types.js" */
import { ApiError, send } from "./api.js";
import { h } from "./dom.js";
import { pre, runbookLink, table } from "./widgets.js";

const INLINE = /(`[^`]+`|\*\*.+?\*\*|\*\w[^*]*\*|\[[^\]]+\]\([^)]+\))/;
const BLOCK = /^ *```[\s\S]*?\n *```$|^#.*|^.+(?:\n(?! *```).+)*/gm;
const ITEM = /^(?:-|\d+\.) /m;

/** @type {(text: string, target: string) => Child} */
function link(text, target) {
  const runbook = /^(\w+)\.md/.exec(target)?.[1];
  if (runbook) return runbookLink(runbook, text);
  // The other pages are not built in.
  return [
    inline(text),
    target.startsWith("#") ? null : h("span", { class: "soft" }, ` (${target.replace(/^\.\./, "docs")})`),
  ];
}

/** @type {(text: string) => Child} */
function inline(text) {
  return text
    .replace(/\s+/g, " ")
    .split(INLINE)
    .map((part, at) => {
      if (at % 2 === 0) return part;
      if (part.startsWith("`")) return h("code", {}, part.slice(1, -1));
      if (part.startsWith("**")) return h("strong", {}, inline(part.slice(2, -2)));
      if (part.startsWith("*")) return h("em", {}, part.slice(1, -1));
      const [label = "", target = ""] = part.slice(1, -1).split("](");
      return link(label, target);
    });
}

/** @type {(text: string) => Element} */
function block(text) {
  const lines = text.split("\n");
  const indent = text.indexOf("```");
  if (/^ *```/.test(text))
    return pre(
      lines
        .slice(1, -1)
        .map((line) => line.slice(indent))
        .join("\n"),
    );
  if (text.startsWith("#")) return h(text.startsWith("##") ? "h3" : "h2", {}, inline(text.replace(/^#+ /, "")));
  if (text.startsWith("|")) {
    const [head = [], , ...rows] = lines.map((line) =>
      line
        .split(/(?<!\\)\|/)
        .slice(1, -1)
        .map((cell) => cell.trim().replaceAll("\\|", "|")),
    );
    return table(
      "",
      head.map((title) => [title.replace(/\[(.*?)\]\(.*?\)|`/g, "$1"), "name"]),
      rows.map((row) => row.map(inline)),
      "",
    );
  }
  const [before, ...items] = text.split(ITEM);
  if (before) return h("p", {}, inline(text));
  const start = Number.parseInt(text, 10);
  return h(
    start ? "ol" : "ul",
    { start: start || null },
    items.map((item) => h("li", {}, inline(item))),
  );
}

/** @type {(name: string) => Promise<Child[]>} */
async function runbook(name) {
  const response = await send(`runbooks/${encodeURIComponent(name || "README")}.md`).catch((error) => {
    throw error instanceof ApiError && error.status === 404 ? new Error(`This release has no runbook ${name}.`) : error;
  });
  return [h("article", { class: "card" }, ((await response.text()).match(BLOCK) ?? []).map(block))];
}

/** @type {View} */
export const runbooks = { body: runbook, alone: runbook };
