// The settings of a queue, and the dialog that edits them.

import { ask, sideEffects } from "../actions.js";
import { load, request } from "../api.js";
import { h } from "../dom.js";
import { FieldError, parseCount, parseDuration, parsePairs, parseSize, read } from "../fields.js";
import { count, duration, exactBytes } from "../format.js";
import { button, pairs } from "../widgets.js";
import { policyPairs, sourceText, withSource } from "./policies.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Queue} Queue
 *
 * @typedef {object} Kind
 * @property {(value: unknown) => string} show
 * @property {(text: string, view: View) => unknown} parse
 * @property {unknown} [empty] The value that an empty field stands for.
 * @property {string} [ifEmpty] What that value means. Without it, the field needs a value.
 * @property {string[]} [options]
 * @property {string} [type]
 *
 * @typedef {{ name: string, label: string, group: string, of_streams: boolean, of_queues: boolean }} Row
 * @typedef {Row & Kind & { help: string }} Setting
 */

/** The groups at the top of the form that are unfolded even if they have only defaults. */
const COMMON_GROUPS = 3;

/** @type {Record<string, Kind>} */
const KINDS = {
  duration: { show: (ms) => duration(Number(ms)), parse: parseDuration, empty: 0 },
  count: { show: String, parse: parseCount, empty: 0 },
  size: { show: (size) => exactBytes(Number(size)), parse: parseSize, empty: 0, ifEmpty: "none" },
  limit: { show: String, parse: parseCount, empty: null },
  "size-limit": { show: (size) => exactBytes(Number(size)), parse: parseSize, empty: null },
  text: { show: String, parse: String, empty: "", ifEmpty: "none" },
  overflow: { show: String, parse: String, options: ["reject", "drop-head"] },
  flag: { show: (isSet) => (isSet ? "yes" : "no"), parse: (text) => text === "yes", options: ["no", "yes"] },
  weights: {
    show: (weights) =>
      Object.entries(weights ?? {})
        .map((pair) => pair.join("="))
        .join("\n"),
    parse: (text) =>
      Object.fromEntries(Object.entries(parsePairs(text)).map(([group, weight]) => [group, parseCount(weight)])),
    empty: {},
    ifEmpty: "none",
    type: "lines",
  },
};

/** @type {Setting[]} In the order of their groups. */
let table = [];

/** @returns {Promise<void>} */
export async function loadSettings() {
  /** @type {(Row & { kind: string })[]} */
  const rows = await load("settings.json");
  table = rows.map((row) => {
    // Such as `Max length (0: unlimited)` or `Rate limit (such as 20/s; empty: unlimited)`.
    const [label, remarks = ""] = row.label.split(/ \(|\)/);
    const [help, ifEmpty = KINDS[row.kind].ifEmpty] = remarks.split(/(?:^|; )(?:0|empty): /);
    return { ...row, ...KINDS[row.kind], label, help, ifEmpty };
  });
}

/**
 * @param {Queue["settings"]} settings
 * @returns {Setting[]} Those of the queue's type, with the placement only if it has one. The type itself never changes.
 */
function settingsOf(settings) {
  const own = table.filter((it) => (settings.type === "stream" ? it.of_streams : it.of_queues) && it.name !== "type");
  return own.filter(({ name }) => name !== "placement" || settings.placement);
}

/**
 * @param {Setting[]} settings
 * @returns {[title: string, settings: Setting[]][]}
 */
function byGroup(settings) {
  const titles = new Set(settings.map(({ group }) => group));
  return [...titles].map((title) => [title, settings.filter(({ group }) => group === title)]);
}

/**
 * @param {Setting} setting
 * @param {Queue["settings"]} settings
 * @returns {string} Empty for the value that `ifEmpty` describes.
 */
function textOf({ name, show, empty, ifEmpty }, settings) {
  return ifEmpty && (settings[name] ?? empty) === empty ? "" : show(settings[name]);
}

/**
 * @param {View} view
 * @param {Queue} queue
 * @param {string} type
 * @returns {HTMLElement} Without the settings that have their default, unless the URL asks for them.
 */
export function settingsSection(view, queue, type) {
  const [all, hasDefaults] = [settingsOf(queue.settings), view.params.has("defaults")];
  const changed = all.filter(
    ({ name }) => name in queue.setting_sources || (name === "placement" && queue.settings.placement),
  );
  /** @type {[string, import("../dom.js").Child][]} */
  const entries = [
    ["Type", type],
    ["Durability", durability(queue)],
    ...policyPairs(view, queue).filter(([, name]) => name),
    ...Object.entries(queue.arguments),
  ];
  /** @type {(setting: Setting) => [string, import("../dom.js").Child]} */
  const entry = (setting) => {
    const { name, label, ifEmpty = "" } = setting;
    const value = withSource(queue, name, textOf(setting, queue.settings) || ifEmpty);
    return [name === "lease_ms" ? `${label} (not for AMQP)` : label, value];
  };
  const groups = byGroup(hasDefaults ? all : changed).map(([title, own]) =>
    h("div", {}, h("h3", {}, title), pairs(own.map(entry))),
  );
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
    h("div", { class: "columns" }, h("div", {}, h("h3", {}, "General"), pairs(entries)), groups),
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
 * The form has the declared values, so that saving it cannot copy those of a policy into the queue.
 * @param {View} view
 * @param {Queue} queue
 * @param {string} [focus] The setting at which the form opens. The other groups are then folded.
 */
export function editSettings(view, queue, focus) {
  /** @type {Queue["settings"]} */
  const declared = { ...queue.declared_settings, type: queue.settings.type };
  const settings = settingsOf(declared).filter(({ name }) => name !== "placement");
  const groups = byGroup(settings).map(([title, own], at) => {
    const isOpen = !focus && (at < COMMON_GROUPS || own.some(({ name }) => name in queue.setting_sources));
    return { title, isOpen, fields: own.map((setting) => fieldOf(setting, queue)) };
  });
  ask(view, {
    title: `Settings of ${queue.name}`,
    groups,
    focus,
    submit: "Save",
    run: async (values) => {
      /** @type {Record<string, unknown>} */
      const patch = {};
      // Only the changed ones are sent, so that a concurrent change of another setting is kept.
      for (const { name, parse, empty, ifEmpty } of settings.filter((it) => values[it.name] !== textOf(it, declared))) {
        if (!ifEmpty && !values[name].trim()) throw new FieldError(`${name}: give a value`);
        patch[name] = (await read(view, values, name, parse)) ?? empty;
      }
      /** @type {{ overridden: Record<string, import("../types.js").Source> } & import("../actions.js").Changed} */
      const { overridden, ...done } = await request(view, "PATCH", ["queues", queue.name], {}, patch);
      const notes = settings.map(
        ({ name, label }) =>
          name in overridden && ` The ${sourceText(queue, overridden[name], name)} overrides "${label}".`,
      );
      return ["The settings are saved.", ...notes, sideEffects(done)];
    },
  });
}

/**
 * @param {Setting} setting
 * @param {Queue} queue
 * @returns {import("../widgets.js").Field}
 */
function fieldOf(setting, queue) {
  const { name, label, help, ifEmpty, options, type } = setting;
  const source = queue.setting_sources[name] ?? "declared";
  const inForce = `${sourceText(queue, source, name)} sets ${textOf(setting, queue.settings) || ifEmpty}`;
  const value = textOf(setting, queue.declared_settings);
  return { name, label, help: source === "declared" ? help : inForce, hint: ifEmpty, options, type, value };
}
