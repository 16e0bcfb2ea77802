// Figures and times as text.

/** @typedef {(value: number) => string} Format */

/** @type {(value: number, step: number, units: string[]) => string} */
function scaled(value, step, units) {
  let [rest, at] = [value, 0];
  while (rest >= step && at < units.length - 1) {
    rest /= step;
    at += 1;
  }
  return `${rest >= 100 || Number.isInteger(rest) ? Math.round(rest) : rest.toPrecision(rest >= 10 ? 3 : 2)}${units[at]}`;
}

/** @type {Format} */
export const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB"]);
/** @type {Format} */
export const speed = (value) => `${bytes(value)}/s`;
/** @type {Format} */
export const count = (value) => scaled(value, 1000, ["", " k", " M"]);
/** @type {Format} */
export const millis = (value) => (value === 0 ? "–" : scaled(value, 1000, [" ms", " s"]));
/** @type {Format} */
export const whole = (value) => value.toLocaleString("en");
/** @type {Format} */
export const clock = (ms) => new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" });
/** @type {(ms: number | null) => string} */
export const date = (ms) => (ms ? new Date(ms).toLocaleString([], { timeZoneName: "short" }) : "–");
/** @type {(part: number, all: number) => number} */
export const percent = (part, all) => (all > 0 ? Math.round((part * 100) / all) : 0);
/** @type {(number: number, one: string, more: string) => string} */
export const many = (number, one, more) => `${whole(number)} ${number === 1 ? one : more}`;
/** @type {(state: string) => string} */
export const stateLabel = (state) => (state === "silent" ? "unreachable" : state.replace("_", " "));
/** @type {(error: unknown) => string} */
export const message = (error) => (error instanceof Error ? error.message : String(error));

/** @type {(seconds: number | null) => string} */
export function lasting(seconds) {
  if (seconds === null) return "–";
  const units = Object.entries({ d: 86400, h: 3600, min: 60 });
  const [unit, size] = units.find(([, size]) => seconds >= size) ?? ["s", 1];
  return `${Math.round(seconds / size)} ${unit}`;
}
