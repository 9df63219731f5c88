// The policies of a vhost, and the labels that show them on a queue or an exchange.

import { ask, errorText, sideEffects } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { badge, button, link, note, section, table } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("../types.js").Queue | import("../types.js").Exchange} Subject
 * @typedef {Record<"name" | "pattern" | "apply_to", string>
 *   & { operator: boolean, priority: number, definition: Record<string, unknown> }} Policy
 */

const APPLY_TO = ["all", "queues", "exchanges", "classic_queues", "quorum_queues", "streams"];

/**
 * @param {View} view
 * @returns {Promise<Child[]>}
 */
export async function policiesView(view) {
  /** @type {{ policies: Policy[] }} */
  const { policies } = await get(view, ["policies"]);
  policies.sort((a, b) => b.priority - a.priority);
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, "Policies"),
      button("New policy", () => edit(view, false)),
      button("New operator policy", () => edit(view, true)),
    ),
    h(
      "section",
      {},
      note("A policy changes only what it names. RabbitMQ's keys all come from the highest policy that has one."),
      policyTable(view, policies, false),
    ),
    section(
      "Operator policies",
      note("An operator policy caps the limits of declares and of policies."),
      policyTable(view, policies, true),
    ),
  ];
}

/**
 * @param {Subject} subject
 * @param {import("../types.js").Source} source
 * @param {string} setting
 * @returns {string}
 */
export function sourceText(subject, source, setting) {
  if (source === "declared") return source;
  return `${kindText(source === "operator_policy")} ${subject.setting_policies?.[setting] ?? subject[source]}`;
}

/**
 * @param {Subject} subject
 * @param {string} setting
 * @param {string} value
 * @returns {Child} The value, with its source unless it is the default.
 */
export function withSource(subject, setting, value) {
  const source = subject.setting_sources[setting];
  if (!source) return value;
  return h("span", {}, value, " ", badge(sourceText(subject, source, setting), source === "declared" ? "" : "info"));
}

/**
 * @param {View} view
 * @param {Subject} subject
 * @returns {[string, Child][]}
 */
export function policyPairs(view, { policy, operator_policy }) {
  return [
    ["Policy", policy && link(view, policy, ["policies"])],
    ["Operator policy", operator_policy && link(view, operator_policy, ["policies"])],
  ];
}

/**
 * @param {View} view
 * @param {Policy[]} policies
 * @param {boolean} isOperator
 * @returns {HTMLElement}
 */
function policyTable(view, policies, isOperator) {
  const rows = policies.filter(({ operator }) => operator === isOperator);
  /** @type {(entry: [string, unknown]) => Child} */
  const line = ([key, value]) => h("div", {}, h("code", {}, `${key}: ${JSON.stringify(value)}`));
  return table(rows, ({ name }) => name, `This vhost has no ${kindText(isOperator)}.`, [
    ["Name", ({ name }) => name, "text"],
    ["Pattern", ({ pattern }) => h("code", {}, pattern), "text"],
    ["Applies to", ({ apply_to }) => apply_to],
    ["Priority", ({ priority }) => String(priority), "number"],
    ["Definition", ({ definition }) => Object.entries(definition).map(line), "text"],
    [
      "",
      (it) => [button("Edit", () => edit(view, isOperator, it)), " ", button("Clear", () => clear(view, it), "danger")],
      "actions",
    ],
  ]);
}

/**
 * @param {View} view
 * @param {boolean} operator
 * @param {Policy} [old]
 */
function edit(view, operator, old) {
  ask(view, {
    title: old ? `Edit the ${kindText(operator)} ${old.name}` : `New ${kindText(operator)}`,
    text: "It replaces a policy of the same name, and applies at once. A length limit or an expiry can delete messages.",
    fields: [
      ...(old ? [] : [{ name: "name", label: "Name", required: true }]),
      { name: "pattern", label: "Pattern", value: old?.pattern, hint: "^jobs\\.", required: !old },
      { name: "apply_to", label: "Applies to", options: APPLY_TO, value: old?.apply_to ?? "queues" },
      { name: "priority", label: "Priority", type: "number", value: String(old?.priority ?? 0) },
      {
        name: "definition",
        label: "Definition (JSON)",
        type: "lines",
        value: old && JSON.stringify(old.definition),
        hint: '{"max-length": 1000, "message-ttl": 60000}',
        required: true,
      },
    ],
    submit: "Save",
    run: async ({ name, pattern, apply_to, priority, definition }) => {
      const policy = { pattern, apply_to, priority: Number(priority), definition: parseDefinition(definition) };
      const done = await request(view, "PUT", ["policies", old?.name ?? name.trim()], { operator }, policy);
      return [`The ${kindText(operator)} is saved.`, sideEffects(done)];
    },
  });
}

/**
 * @param {string} text
 * @returns {unknown}
 */
function parseDefinition(text) {
  try {
    return JSON.parse(text);
  } catch (error) {
    throw new Error(`The definition is not JSON. ${errorText(error)}`);
  }
}

/**
 * @param {View} view
 * @param {Policy} policy
 */
function clear(view, { name, operator }) {
  ask(view, {
    title: `Clear the ${kindText(operator)} ${name}?`,
    text: "Its queues and exchanges get the next matching policy, or their declared settings.",
    submit: "Clear",
    isDestructive: true,
    run: () =>
      request(view, "DELETE", ["policies", name], { operator }).then((done) => [
        `Cleared the ${kindText(operator)} ${name}.`,
        sideEffects(done),
      ]),
  });
}

/**
 * @param {boolean} isOperator
 * @returns {string}
 */
function kindText(isOperator) {
  return isOperator ? "operator policy" : "policy";
}
