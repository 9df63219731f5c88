// The settings of a queue, and the dialog that edits them.

import { ask, sideEffects } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { count, duration, parseCount, parseDuration, parsePairs, parseSize } from "../format.js";
import { button, pairs } from "../widgets.js";
import { policyPairs, sourceText, withSource } from "./policies.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Queue} Queue
 * @typedef {{ show: (value: unknown) => string, parse: (text: string) => unknown, options?: string[], type?: string }} Kind
 */

/** @type {Record<string, Kind>} */
const KINDS = {
  duration: { show: (ms) => duration(Number(ms)), parse: parseDuration },
  count: { show: String, parse: parseCount },
  size: { show: String, parse: parseSize },
  limit: { show: (limit) => String(limit ?? ""), parse: (text) => (text.trim() ? parseCount(text) : null) },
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

/** @type {{ name: string, label: string, kind: string, of_streams: boolean, of_queues: boolean }[]} */
let table = [];

/** @returns {Promise<void>} */
export async function loadSettings() {
  table = await (await fetch("dashboard/settings.json")).json();
}

/**
 * @param {Queue["settings"]} settings
 * @returns {[name: string, label: string, kind: Kind][]} Those of the queue's type, unless an older leader does not
 *   report them. The type itself never changes.
 */
function fieldsOf(settings) {
  const own = table.filter((it) => (settings.type === "stream" ? it.of_streams : it.of_queues) && it.name !== "type");
  return own.filter(({ name }) => name in settings).map(({ name, label, kind }) => [name, label, KINDS[kind]]);
}

/**
 * @param {View} view
 * @param {Queue} queue
 * @param {string} type
 * @returns {HTMLElement} Without the settings that have their default, unless the URL asks for them.
 */
export function settingsSection(view, queue, type) {
  const [all, hasDefaults] = [fieldsOf(queue.settings), view.params.has("defaults")];
  const changed = all.filter(
    ([name]) => name in queue.setting_sources || (name === "placement" && queue.settings.placement),
  );
  /** @type {[string, import("../dom.js").Child][]} */
  const entries = [
    ["Type", type],
    ["Durability", durability(queue)],
    ...policyPairs(view, queue).filter(([, name]) => name),
  ];
  for (const [name, label, { show }] of hasDefaults ? all : changed) {
    const [title, value] = withoutHint(label, show(queue.settings[name]));
    entries.push([name === "lease_ms" ? `${title} (not for AMQP)` : title, withSource(queue, name, value)]);
  }
  entries.push(...Object.entries(queue.arguments));
  const half = Math.ceil(entries.length / 2);
  const toggle = hasDefaults ? "Hide the defaults" : `Show ${count(all.length - changed.length, "default")}`;
  return h(
    "section",
    { id: "settings" },
    h(
      "div",
      { class: "row" },
      h("h2", {}, "Settings"),
      h("a", { href: view.withParams({ defaults: !hasDefaults }) }, toggle),
      button("Edit settings", () => editSettings(view, queue)),
    ),
    h("div", { class: "columns" }, pairs(entries.slice(0, half)), pairs(entries.slice(half))),
  );
}

/**
 * @param {Queue} queue
 * @returns {string}
 */
function durability({ transient, exclusive, auto_delete }) {
  const parts = [
    transient ? "transient, but replicated" : "durable",
    exclusive && "deleted when its connection ends",
    auto_delete && "deleted when its last consumer leaves",
  ];
  return parts.filter(Boolean).join("; ");
}

/**
 * @param {string} label Of the form's field. A hint such as `(0: unlimited)` says what zero or no value means.
 * @param {string} value
 * @returns {[title: string, value: string]} The value is replaced by that meaning.
 */
function withoutHint(label, value) {
  const [title, hint = ""] = label.split(/ \(|\)/);
  const meaning = hint.split(`${value.replace(/^0s$/, "0") || "empty"}: `)[1];
  return [title, meaning ?? (value || "none")];
}

/**
 * The form has the declared values, so that saving it cannot copy those of a policy into the queue.
 * @param {View} view
 * @param {Queue} queue
 */
export function editSettings(view, queue) {
  /** @type {Queue["settings"]} */
  const settings = { ...queue.declared_settings, type: queue.settings.type };
  /** @type {(name: string, show: Kind["show"]) => string} */
  const inForce = (name, show) => {
    const source = queue.setting_sources[name] ?? "declared";
    return source === "declared" ? "" : `; ${sourceText(queue, source)} sets ${show(queue.settings[name]) || "none"}`;
  };
  const fields = fieldsOf(settings).filter(([name]) => name !== "placement");
  ask(view, {
    title: `Settings of ${queue.name}`,
    fields: fields.map(([name, label, { show, options, type }]) => ({
      name,
      label: label + inForce(name, show),
      options,
      type,
      value: show(settings[name]),
    })),
    submit: "Save",
    run: async (values) => {
      // Only the changed ones are sent, so that a concurrent change of another setting is kept.
      const changed = fields.filter(([name, , { show }]) => values[name] !== show(settings[name]));
      const patch = Object.fromEntries(changed.map(([name, , { parse }]) => [name, parse(values[name])]));
      /** @type {{ overridden: Record<string, import("../types.js").Source> } & import("../actions.js").Changed} */
      const { overridden, ...done } = await request(view, "PATCH", ["queues", queue.name], {}, patch);
      const notes = fields.map(
        ([name, label]) => name in overridden && ` The ${sourceText(queue, overridden[name])} overrides "${label}".`,
      );
      return ["The settings are saved.", ...notes, sideEffects(done)];
    },
  });
}
