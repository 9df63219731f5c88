// Calls of the HTTP API, the login, and failover to the other nodes of `--web-nodes`.

import { query } from "./route.js";

/** @typedef {import("./route.js").View} View */

const READ_TIMEOUT_MS = 8_000;
const WRITE_TIMEOUT_MS = 120_000;
/** The `Date` header has whole seconds, so a smaller difference between the clocks is not corrected. */
const CLOCK_SKEW_MIN_MS = 3_000;
/** Calls below these paths concern all vhosts, unless the caller names one. */
const CLUSTER_WIDE = new Set([
  "auth",
  "cluster",
  "connections",
  "definitions",
  "events",
  "findings",
  "history",
  "overview",
  "permissions",
  "placements",
  "quotas",
  "tokens",
  "topic-permissions",
  "users",
  "vhosts",
]);
/** These reads search a journal or a whole queue, or copy all definitions, and get the timeout of a write. */
const SLOW_READS = /^api\/v1\/(definitions|trace|queues\/[^/]+\/dead-letters)$/;

/** Base URLs. The first is in use. */
const nodes = [new URL(".", location.href).href];
let clockSkewMs = 0;

export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status 0 if there was no response.
   * @param {boolean} [mayHaveApplied] The outcome is unknown.
   */
  constructor(message, status, mayHaveApplied = false) {
    super(message);
    this.status = status;
    this.mayHaveApplied = mayHaveApplied;
  }
}

/**
 * @param {unknown} error
 * @returns {boolean} Whether the request may have taken effect.
 */
export function isUnknown(error) {
  return error instanceof ApiError && error.mayHaveApplied;
}

/**
 * Over plain HTTP and behind a proxy, only the header shows the node that its own page asks.
 * @template T
 * @param {string} name A document below `/dashboard`, which needs no login.
 * @returns {Promise<T>}
 */
export async function load(name) {
  return (await fetch(`dashboard/${name}`, { headers: { "X-Requested-With": "dashboard" } })).json();
}

/** @returns {Promise<void>} */
export async function loadNodes() {
  /** @type {string[]} */
  const origins = await load("nodes.json");
  nodes.push(...origins.filter((origin) => origin !== location.origin).map((origin) => `${origin}/`));
}

/** @returns {string} Host and port of the node in use. */
export function currentNode() {
  return new URL(nodes[0]).host;
}

/** @returns {number} Milliseconds since the Unix epoch, by the node's clock. */
export function now() {
  return Date.now() + clockSkewMs;
}

/**
 * Keeps the credentials for this tab. A token is accepted as the password.
 * @param {string} user
 * @param {string} password
 */
export function logIn(user, password) {
  const bytes = new TextEncoder().encode(`${user}:${password}`);
  sessionStorage.setItem("authorization", `Basic ${btoa(String.fromCharCode(...bytes))}`);
  sessionStorage.setItem("user", user);
}

/**
 * Keeps the token of an identity provider for this tab, if the node accepts it.
 * @param {string} token
 * @returns {Promise<void>}
 */
export async function logInWithToken(token) {
  const authorization = `Bearer ${token}`;
  const response = await fetch("api/whoami", {
    headers: { "X-Requested-With": "dashboard", authorization },
    signal: AbortSignal.timeout(READ_TIMEOUT_MS),
  });
  const answer = await response.json();
  if (!response.ok) throw new ApiError(answer.reason, response.status);
  sessionStorage.setItem("authorization", authorization);
  sessionStorage.setItem("user", answer.name);
}

export function logOut() {
  sessionStorage.clear();
}

/** @returns {string | null} */
export function user() {
  return sessionStorage.getItem("user");
}

/**
 * @template T
 * @param {View} view
 * @param {string[]} segments The path below `/api/v1`.
 * @param {import("./route.js").Params} [values]
 * @returns {Promise<T>}
 */
export function get(view, segments, values = {}) {
  return request(view, "GET", segments, values);
}

/**
 * A write is never repeated: its outcome may be unknown.
 * @template T
 * @param {View} view Gives the vhost, unless `values` names one.
 * @param {string} method
 * @param {string[]} segments
 * @param {import("./route.js").Params} [values]
 * @param {object} [body] A file is sent as it is, anything else as JSON.
 * @returns {Promise<T>}
 */
export async function request(view, method, segments, values = {}, body = undefined) {
  return (await requestWithText(view, method, segments, values, body)).answer;
}

/**
 * @template T
 * @param {View} view
 * @param {string} method
 * @param {string[]} segments
 * @param {import("./route.js").Params} [values]
 * @param {object} [body]
 * @returns {Promise<{ answer: T, text: string }>} As `call`.
 */
export async function requestWithText(view, method, segments, values = {}, body = undefined) {
  if (segments.some((segment) => segment === "." || segment === "..")) {
    throw new ApiError("A browser cannot put the names . and .. into a URL. Use the command line.", 400);
  }
  const path = `api/v1/${segments.map(encodeURIComponent).join("/")}`;
  const all = CLUSTER_WIDE.has(segments[0]) ? values : { vhost: view.vhost, ...values };
  return call(view, method, path, all, body instanceof Blob ? body : body && JSON.stringify(body));
}

/**
 * @template T
 * @param {View} view Nothing is sent unless its user is still logged in.
 * @param {string} method
 * @param {string} path From the node's root.
 * @param {import("./route.js").Params} [values]
 * @param {string | Blob} [body]
 * @returns {Promise<{ answer: T, text: string }>} The text has the exact value of every 64-bit number.
 */
export async function call(view, method, path, values = {}, body = undefined) {
  if (view.user !== user()) throw new ApiError("The login has changed, so the request was not sent.", 400);
  const [node, isRead] = [nodes[0], method === "GET"];
  const authorization = sessionStorage.getItem("authorization");
  let response;
  let text;
  let answer;
  try {
    response = await fetch(node + path + query(values), {
      method,
      // With `X-Requested-With`, a 401 does not open the browser's own password dialog.
      // With `X-Quorate-Path`, the node refuses a path that a proxy has changed.
      headers: {
        "X-Requested-With": "dashboard",
        "X-Quorate-Path": `/${path}`,
        ...(authorization && { authorization }),
      },
      body,
      signal: AbortSignal.timeout(isRead && !SLOW_READS.test(path) ? READ_TIMEOUT_MS : WRITE_TIMEOUT_MS),
    });
    text = await response.text();
    answer = JSON.parse(text);
  } catch {
    if (response && response.status >= 400 && response.status < 500) {
      throw new ApiError(`A proxy refused the request: ${response.status} ${response.statusText}`, response.status);
    }
    failOver(node);
    const cause = isRead ? "The node is down, or it has no leader." : "The outcome is unknown: check before you retry.";
    throw new ApiError(`${new URL(node).host} did not answer. ${cause}`, 0, !isRead);
  }
  const skewMs = Date.parse(response.headers.get("date") ?? "") - Date.now();
  clockSkewMs = Math.abs(skewMs) > CLOCK_SKEW_MIN_MS ? skewMs : 0;
  if (response.status === 503) failOver(node);
  if (!response.ok) throw new ApiError(answer.detail, response.status, answer.may_have_applied);
  return { answer, text };
}

/**
 * For data that a view can do without.
 * @template T
 * @param {Promise<T>} answer
 * @returns {Promise<T | null>} Null if the user lacks the permission.
 */
export async function ifAllowed(answer) {
  try {
    return await answer;
  } catch (error) {
    if (error instanceof ApiError && error.status === 403) return null;
    throw error;
  }
}

/** @param {string} failed */
function failOver(failed) {
  if (nodes[0] === failed) nodes.push(...nodes.splice(0, 1));
}
