// Element construction and replacement.
//
// Invariant: strings go only into text nodes and attribute values, and never become markup.

/** @import { Attributes, Child } from "./types.js" */

const SVG_NAMES = ["svg", "path", "line", "rect", "text", "title"];
// Control and bidirectional characters would hide or reorder the text around them.
const UNPRINTABLE = /[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\u2060\ufeff]/gu;
const FOCUSABLE = "a, button, [tabindex]";

/** @type {(child: Child) => (Node | string)[]} */
function flatten(child) {
  if (Array.isArray(child)) return child.flatMap(flatten);
  if (typeof child !== "string") return child ? [child] : [];
  return [child.replace(UNPRINTABLE, (c) => `\\u{${c.charCodeAt(0).toString(16)}}`)];
}

/**
 * An element, as in `h("td", { class: "number" }, "12", other)`.
 * @type {(name: string, attributes: Attributes, ...children: Child[]) => Element}
 */
export function h(name, attributes, ...children) {
  const element = SVG_NAMES.includes(name)
    ? document.createElementNS("http://www.w3.org/2000/svg", name)
    : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== null && value !== false)
      element.setAttribute(key, value === true ? "" : String(value));
  }
  element.append(...flatten(children));
  return element;
}

/** @type {(attributes: Attributes) => HTMLInputElement} */
export const input = (attributes) =>
  /** @type {HTMLInputElement} */ (
    h("input", { autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes })
  );

/** @type {(id: string) => HTMLElement} */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no element ${id}`);
  return element;
}

/**
 * What a control does. Its position is no identity, because rows move.
 * @type {(control: Element) => string}
 */
export const identity = (control) =>
  JSON.stringify([
    control.localName,
    ...["href", "aria-label", "data-action", "data-given", "data-key"].map((name) => control.getAttribute(name)),
  ]);

/** @type {(parent: Element, wanted: string) => void} */
export function refocus(parent, wanted) {
  const found = [...parent.querySelectorAll(FOCUSABLE)].find((control) => identity(control) === wanted);
  if (found instanceof HTMLElement) found.focus({ preventScroll: true });
}

/** @type {(old: Node, next: Node) => void} */
function patchChildren(old, next) {
  const [before, after] = [[...old.childNodes], [...next.childNodes]];
  for (const gone of before.slice(after.length)) gone.remove();
  after.forEach((child, at) => {
    const present = before[at];
    if (!present) old.appendChild(child);
    else if (present instanceof Element && present.cloneNode().isEqualNode(child.cloneNode()))
      patchChildren(present, child);
    else if (!present.isEqualNode(child)) present.replaceWith(child);
  });
}

/**
 * Replaces only what differs, so that a refresh keeps the focus, selected text and scroll
 * positions. The children must have no event listeners.
 * @type {(parent: Element, ...children: Child[]) => void}
 */
export function render(parent, ...children) {
  const focused = parent.contains(document.activeElement) ? document.activeElement : null;
  patchChildren(parent, h("div", {}, children));
  if (focused && !focused.isConnected) refocus(parent, identity(focused));
}

/**
 * Handles clicks on all present and future elements that have an attribute.
 * @type {(attribute: string, handle: (value: string, element: Element) => void) => void}
 */
export function onClick(attribute, handle) {
  document.addEventListener("click", ({ target }) => {
    const element = target instanceof Element && target.closest(`[${attribute}]`);
    if (element) handle(element.getAttribute(attribute) ?? "", element);
  });
}
