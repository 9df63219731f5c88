// The list of queues. The node searches, sorts and pages it.

import { ask } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { parseDuration, parseSize, read } from "../fields.js";
import { age, bytes, duration, marked, number, rate } from "../format.js";
import { badge, button, filters, link, pager, partialAlert, sortable, table } from "../widgets.js";
import { findingTone } from "./findings.js";
import { PLACEMENT_FIELD } from "./placements.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {object} Summary
 * @property {string} name
 * @property {boolean} paused
 * @property {string} queue_type
 * @property {string | null} placement
 * @property {string | null} policy
 * @property {string | null} operator_policy
 * @property {import("./findings.js").Finding[]} findings
 * @property {import("../types.js").Partial} [partial]
 * @property {import("../types.js").Counts} counts
 * @property {number} in_per_second
 * @property {number} out_per_second
 * @property {number | null} drain_ms
 * @property {number | null} oldest_due_at_ms
 */

const PAGE_SIZE = 50;
const RETENTION_FIELDS = [
  { name: "max_age_ms", label: "Max age", help: "such as 7d", hint: "unlimited" },
  { name: "max_bytes", label: "Max bytes", help: "such as 10GiB", hint: "unlimited" },
];

/**
 * @param {View} view
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function queuesView(view) {
  const [search, sort, from] = [
    view.params.get("search"),
    view.params.get("sort") ?? "name",
    Number(view.params.get("from")) || 0,
  ];
  /** @type {{ total: number, queues: Summary[] }} */
  const { total, queues } = await get(view, ["queue-summaries"], { search, sort, offset: from, limit: PAGE_SIZE });
  /**
   * @param {string} title
   * @param {keyof Summary["counts"]} key
   * @returns {import("../widgets.js").Column<Summary>}
   */
  const counted = (title, key, format = number) => [
    sortable(view, title, key),
    ({ counts, partial, queue_type }) =>
      queue_type === "stream" && key !== "bytes" ? "–" : marked(counts[key], partial, format),
    "number",
  ];
  const marks = queues.flatMap(({ partial }) => partial ?? []);
  const worst = marks.find(({ age_ms }) => age_ms === null) ?? marks[0];
  /** @type {import("../widgets.js").Column<Summary>} */
  const inStream = [
    "In stream",
    (it) => (it.queue_type === "stream" ? marked(it.counts.ready, it.partial) : "–"),
    "number",
  ];
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, "Queues"),
      button("New queue", () => declare(view, "queue")),
      button("New stream", () => declare(view, "stream")),
    ),
    worst && partialAlert(worst),
    h(
      "section",
      { class: "dense" },
      filters(view, [{ name: "search", label: "Search", type: "search", value: search, hint: "part of a name" }], null),
      table(queues, ({ name }) => name, search ? "No queue matches the search." : "This vhost has no queues.", [
        [sortable(view, "Name", "name", "", "name"), (queue) => nameCell(view, queue), "text"],
        ["State", state, "badges"],
        counted("Ready", "ready"),
        counted("Delayed", "delayed"),
        counted("Leased", "leased"),
        counted("Dead", "dead"),
        ...(queues.some(({ queue_type }) => queue_type === "stream") ? [inStream] : []),
        [sortable(view, "Consumers", "consumers"), unlessStream(({ counts }) => number(counts.consumers)), "number"],
        counted("Size", "bytes", bytes),
        [sortable(view, "Oldest", "age"), unlessStream(oldest), "number"],
        [sortable(view, "In/s", "in"), (queue) => rate(queue.in_per_second, queue.partial), "number"],
        [sortable(view, "Out/s", "out"), unlessStream((it) => rate(it.out_per_second, it.partial)), "number"],
        [sortable(view, "Drains in", "drain"), unlessStream(timeToDrain), "number"],
      ]),
    ),
    pager(view, { from, size: PAGE_SIZE, total }, "queue"),
  ];
}

/**
 * @param {import("../types.js").Queue} queue
 * @returns {boolean}
 */
export function isStream({ settings }) {
  return settings.type === "stream";
}

/**
 * @param {View} view
 * @param {Summary} queue
 * @returns {import("../dom.js").Child[]}
 */
function nameCell(view, { name, placement, policy, operator_policy }) {
  const remarks = Object.entries({ placement, policy, "operator policy": operator_policy }).filter(([, it]) => it);
  return [link(view, name, ["queues", name]), remarks.map((it) => h("small", {}, it.join(" ")))].flat();
}

/**
 * @param {(queue: Summary) => string} cell Describes a backlog, which a stream does not have.
 * @returns {(queue: Summary) => string}
 */
function unlessStream(cell) {
  return (queue) => (queue.queue_type === "stream" ? "–" : cell(queue));
}

/**
 * @param {Summary} queue
 * @returns {string} At the current rates.
 */
export function timeToDrain({ drain_ms, counts, partial }) {
  if (partial) return "?";
  if (drain_ms === null) return counts.ready ? "never" : "–";
  return duration(Math.ceil(drain_ms / 1000) * 1000, 2);
}

/**
 * @param {Summary} queue
 * @returns {string} The age of its oldest message.
 */
export function oldest({ oldest_due_at_ms: at, partial }) {
  if (partial?.age_ms === null) return at ? `≥ ${age(at)}` : "?";
  return age(at);
}

/**
 * @param {{ paused: boolean, partial?: import("../types.js").Partial }} queue
 * @returns {HTMLElement[]}
 */
export function queueBadges({ paused, partial }) {
  return [...(partial ? [badge("partition down", "danger")] : []), ...(paused ? [badge("paused", "warning")] : [])];
}

/**
 * @param {Summary} queue
 * @returns {HTMLElement[]}
 */
function state(queue) {
  const found = queue.findings.filter(({ kind }) => kind !== "paused");
  const badges = [...queueBadges(queue), ...found.map((it) => badge(it.kind.replaceAll("-", " "), findingTone(it)))];
  return [
    ...(queue.queue_type === "stream" ? [badge("stream", "info")] : []),
    ...(badges.length ? badges : [badge("ok", "good")]),
  ];
}

/**
 * @param {View} view
 * @param {"queue" | "stream"} kind
 */
function declare(view, kind) {
  ask(view, {
    title: `New ${kind}`,
    fields: [
      { name: "name", label: "Name", required: true },
      PLACEMENT_FIELD,
      ...(kind === "stream" ? RETENTION_FIELDS : []),
    ],
    submit: "Create",
    run: async (values) => {
      const name = values.name.trim();
      const ofStream = kind === "stream" && {
        type: kind,
        max_age_ms: await read(view, values, "max_age_ms", parseDuration),
        max_bytes: await read(view, values, "max_bytes", parseSize),
      };
      const settings = { placement: values.placement.trim() || null, ...ofStream };
      /** @type {{ created: boolean }} */
      const { created } = await request(view, "PUT", ["queues", name], {}, settings);
      const subject = kind === "stream" ? "Stream " : "Queue ";
      return [subject, link(view, name, ["queues", name]), created ? " was created." : " already exists."];
    },
  });
}
