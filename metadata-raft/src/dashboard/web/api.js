// Requests to the server that served the page.

/** @import { Responses } from "./types.js" */

/** Longer than the server waits for a leader. */
const TIMEOUT_MS = 60000;

export class ApiError extends Error {
  /**
   * @param {string} text
   * @param {number} status The HTTP status, or 0 without a response.
   */
  constructor(text, status) {
    super(text);
    this.status = status;
  }
}

/**
 * Sends a GET request, or with a body a POST request. Throws an `ApiError` unless it succeeds.
 * @type {(path: string, body?: object) => Promise<Response>}
 */
export async function send(path, body) {
  const token = sessionStorage.getItem("token");
  const headers = {
    ...(token && { Authorization: `Bearer ${token}` }),
    ...(body && { "Content-Type": "application/json" }),
  };
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(path, {
    headers,
    signal,
    ...(body && { method: "POST", body: JSON.stringify(body) }),
  }).catch(() => {
    throw new ApiError("Cannot reach the dashboard's server.", 0);
  });
  if (response.ok) return response;
  const { error } = await response.json().catch(() => ({ error: `HTTP ${response.status}` }));
  throw new ApiError(error, response.status);
}

/**
 * @template {keyof Responses} Path
 * @param {Path} path
 * @param {Record<string, string | number>} query Empty values are left out.
 * @returns {Promise<Responses[Path]>}
 */
export async function get(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value !== "");
  const text = new URLSearchParams(given.map(([key, value]) => [key, String(value)]));
  return (await send(`api/v1/${path}${given.length ? `?${text}` : ""}`)).json();
}
