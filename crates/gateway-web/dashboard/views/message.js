// One message with its properties, its headers and its body.

import { save } from "../actions.js";
import { ApiError, get } from "../api.js";
import { h } from "../dom.js";
import { bytes, time } from "../format.js";
import { alert, badge, button, errorBlock, link, note, pairs, section, tabs } from "../widgets.js";
import { redrive } from "./dead-letters.js";
import { browse, operations, shownId } from "./messages.js";
import { isStream } from "./queues.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("./messages.js").Message} Message
 */

const SHOWN_BYTES_MAX = 64 * 1024;
const COPIES_SHOWN_MAX = 20;

/**
 * @param {View} view
 * @param {import("../types.js").Queue} queue
 * @param {string} id
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function messageTab(view, queue, id) {
  const { name } = queue;
  if (isStream(queue) && !id.includes("@")) {
    return [
      alert(
        "info",
        "A stream finds a message only by its offset. ",
        link(view, "See its trace", ["trace"], { id }),
        ".",
      ),
    ];
  }
  /** @type {Message | null} */
  const message = await get(view, ["queues", name, "messages", id]).catch((error) => {
    if (error instanceof ApiError && error.status === 404) return null;
    throw error;
  });
  if (!message)
    return [alert("info", `Message ${id} is not in this queue. `, link(view, "See its trace", ["trace"], { id }), ".")];
  const { dead, dead_letter: origin, message_id, copy_id, first_error } = message;
  const lastError = message.last_error ?? origin?.last_error;
  const { headers: _, ...properties } = message.properties ?? {};
  // A stream or a history cannot change a message, and has no index of the copies.
  const isKept = isStream(queue) || message.state === "acked";
  const copies =
    message.has_copies && !isKept ? (await browse(view, name, { message_id }, COPIES_SHOWN_MAX)).messages : [];
  const isDeadLetter = Boolean(dead || origin);
  return [
    h(
      "div",
      { class: "row" },
      h("h2", {}, `Message ${shownId(message)} `, !isStream(queue) && badge(message.state)),
      link(view, "See its trace", ["trace"], { id: message_id }),
      isDeadLetter && !isKept && button("Redrive", () => redrive(view, name, 1, { message_ids: [copy_id] })),
      !isKept && operations(view, name, async () => [copy_id]),
    ),
    copies.length > 1 &&
      tabs(
        "Copies",
        copies.map((copy) => [
          copy.dead_letter ? `Copy from ${copy.dead_letter.origin_queue}` : `Copy ${copy.copy_id}`,
          view.url(["queues", name, "messages", copy.copy_id]),
          copy.copy_id === copy_id,
        ]),
      ),
    h(
      "div",
      { class: "columns" },
      section(
        "Properties",
        pairs([
          ["Published", time(message.published_at_ms)],
          ["Offset", isStream(queue) && copy_id.split("@")[1]],
          ["Acked", message.acked_at_ms ? time(message.acked_at_ms) : null],
          ["Due", message.ready_at_ms ? time(message.ready_at_ms) : null],
          ["Leased since", message.lease && time(message.lease.since_ms)],
          ["Expires", message.expires_at_ms ? time(message.expires_at_ms) : null],
          ["Failed attempts", !isKept && message.attempts],
          ["Dead-lettered for", (dead ?? origin)?.reason],
          ["Dead-lettered from", origin && link(view, origin.origin_queue, ["queues", origin.origin_queue])],
          ["Exchange", message.exchange],
          ["Routing key", message.routing_key],
          ["Priority", message.priority],
          ["Group", message.group],
          ["Dedup id", message.dedup_id],
          ...entries({ ...properties, ...message.amqp1_properties }),
        ]),
      ),
      headersSection(message),
    ),
    first_error && first_error !== lastError && section("First error", errorBlock(first_error)),
    lastError && section("Last error", errorBlock(lastError)),
    bodySection(view, message, message_id),
  ];
}

/**
 * @param {Pick<Message, "headers" | "properties">} message
 * @returns {HTMLElement}
 */
export function headersSection({ headers: texts, properties }) {
  const headers = properties?.headers ?? texts ?? {};
  return section(
    "Headers",
    Object.keys(headers).length ? pairs(entries(headers, texts)) : note("The message has no headers."),
  );
}

/**
 * @param {Record<string, unknown>} fields
 * @param {Record<string, string>} [texts] The fields as text, in which large integers are not rounded.
 * @returns {[string, import("../dom.js").Child][]}
 */
export function entries(fields, texts = {}) {
  return Object.entries(fields).map(([name, value]) => {
    if (value && typeof value === "object") return [name, h("pre", {}, JSON.stringify(value, null, 2))];
    return [name, typeof value === "number" && Object.hasOwn(texts, name) ? texts[name] : String(value)];
  });
}

/**
 * @param {View} view
 * @param {Pick<Message, "body" | "body_base64" | "amqp1_text">} message
 * @param {string} fileName Of a download, without its extension.
 * @returns {HTMLElement}
 */
export function bodySection(view, { body: stored, body_base64 = "", amqp1_text }, fileName) {
  const body = amqp1_text ?? stored;
  const raw =
    body === undefined
      ? Uint8Array.from(atob(body_base64), (byte) => byte.charCodeAt(0))
      : new TextEncoder().encode(body);
  const head = raw.subarray(0, SHOWN_BYTES_MAX);
  /** @type {Map<string, () => string>} */
  const formats = new Map();
  if (body !== undefined && head.length === raw.length && isJson(body)) formats.set("JSON", () => indented(body));
  if (body !== undefined) formats.set("Text", () => new TextDecoder().decode(head));
  formats.set("Hex", () => hexDump(head));
  const [chosen, render] = [...formats].find(([format]) => format === view.params.get("as")) ?? [...formats][0];
  const download = () => save(`${fileName}.bin`, raw);
  return h(
    "section",
    {},
    h("div", { class: "row" }, h("h2", {}, `Body (${bytes(raw.length)})`), button("Download", download)),
    tabs(
      "Body format",
      [...formats.keys()].map((format) => [format, view.withParams({ as: format }), format === chosen]),
    ),
    h("pre", { id: "body", class: chosen, tabindex: 0 }, render()),
    head.length < raw.length && note(`Only the first ${bytes(head.length)} are shown.`),
  );
}

/**
 * @param {string} text
 * @returns {boolean}
 */
function isJson(text) {
  try {
    return typeof JSON.parse(text) === "object";
  } catch {
    return false;
  }
}

/**
 * Indents token by token. Parsing and printing would round large integers and drop repeated keys.
 * @param {string} json
 * @returns {string}
 */
function indented(json) {
  let depth = 0;
  const lineBreak = () => `\n${"  ".repeat(Math.min(depth, 20))}`;
  return json.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    if (/^[{[,]$/.test(token)) return token + lineBreak();
    if (/^[}\]]$/.test(token)) return lineBreak() + token;
    return token === ":" ? ": " : token.trim();
  });
}

/**
 * @param {Uint8Array} data
 * @returns {string}
 */
function hexDump(data) {
  const lines = [];
  for (let offset = 0; offset < data.length; offset += 16) {
    const row = [...data.subarray(offset, offset + 16)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const ascii = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${ascii}`);
  }
  return lines.join("\n");
}
