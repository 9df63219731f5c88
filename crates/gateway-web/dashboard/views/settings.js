// The settings of a queue, and the dialog that edits them.

import { ask } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { duration, parseCount, parseDuration, parsePairs } from "../format.js";
import { button, pairs } from "../widgets.js";

/**
 * @typedef {import("../types.js").Queue} Queue
 * @typedef {{ show: (value: unknown) => string, parse: (text: string) => unknown, options?: string[], type?: string }} Kind
 */

/** @type {Record<string, Kind>} */
const KINDS = {
  duration: { show: (ms) => duration(Number(ms)), parse: parseDuration },
  count: { show: String, parse: parseCount },
  text: { show: (text) => String(text ?? ""), parse: (text) => text.trim() },
  overflow: { show: String, parse: String, options: ["reject", "drop-head"] },
  flag: { show: (isSet) => (isSet ? "yes" : "no"), parse: (text) => text === "yes", options: ["no", "yes"] },
  weights: {
    show: (weights) =>
      Object.entries(weights ?? {})
        .map((pair) => pair.join("="))
        .join("\n"),
    parse: (text) =>
      Object.fromEntries(Object.entries(parsePairs(text)).map(([group, weight]) => [group, parseCount(weight)])),
    type: "lines",
  },
};

/** @type {[name: string, label: string, kind: Kind][]} */
const SETTINGS = [
  ["lease_ms", "Lease", KINDS.duration],
  ["max_deliveries", "Max deliveries (0: unlimited)", KINDS.count],
  ["backoff_initial_ms", "First retry delay", KINDS.duration],
  ["backoff_max_ms", "Longest retry delay", KINDS.duration],
  ["message_ttl_ms", "Message TTL (0: none)", KINDS.duration],
  ["max_length", "Max length (0: unlimited)", KINDS.count],
  ["max_bytes", "Max bytes (0: unlimited)", KINDS.count],
  ["overflow", "On overflow", KINDS.overflow],
  ["dead_letter_queue", "Dead-letter queue", KINDS.text],
  ["dead_letter_exchange", "Dead-letter exchange", KINDS.text],
  ["dead_letter_routing_key", "Dead-letter routing key", KINDS.text],
  ["priority_ageing_ms", "Priority ageing (0: strict)", KINDS.duration],
  ["single_active_consumer", "Single active consumer", KINDS.flag],
  ["dedup_window_ms", "Dedup window (0: none)", KINDS.duration],
  ["dedup_max_ids", "Max dedup ids", KINDS.count],
  ["group_concurrency", "Group concurrency", KINDS.count],
  ["group_weights", "Group weights (group=weight)", KINDS.weights],
];

/**
 * @param {Queue} queue
 * @returns {HTMLElement}
 */
export function settingsSection(queue) {
  /** @type {[string, string][]} */
  const entries = SETTINGS.map(([name, label, { show }]) => [label, show(queue.settings[name]) || "none"]);
  entries.push(...Object.entries(queue.arguments));
  const half = Math.ceil(entries.length / 2);
  return h(
    "section",
    {},
    h(
      "div",
      { class: "row" },
      h("h2", {}, "Settings"),
      button("Edit settings", () => edit(queue)),
    ),
    h("div", { class: "columns" }, pairs(entries.slice(0, half)), pairs(entries.slice(half))),
  );
}

/** @param {Queue} queue */
function edit({ name: queue, settings }) {
  ask({
    title: `Settings of ${queue}`,
    fields: SETTINGS.map(([name, label, { show, options, type }]) => ({
      name,
      label,
      options,
      type,
      value: show(settings[name]),
    })),
    submit: "Save",
    run: async (values) => {
      // Only the changed ones are sent, so that a concurrent change of another setting is kept.
      const changed = SETTINGS.filter(([name, , { show }]) => values[name] !== show(settings[name]));
      const patch = Object.fromEntries(changed.map(([name, , { parse }]) => [name, parse(values[name])]));
      await request("PATCH", ["queues", queue], {}, patch);
      return ["The settings are saved."];
    },
  });
}
