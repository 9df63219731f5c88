// The policies of a vhost, and the labels that show them on a queue or an exchange.

import { ask, errorText } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { badge, button, link, note, section, table } from "../widgets.js";

/**
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("../types.js").Queue | import("../types.js").Exchange} Subject
 * @typedef {Record<"name" | "pattern" | "apply_to", string>
 *   & { operator: boolean, priority: number, definition: Record<string, unknown> }} Policy
 */

const APPLY_TO = ["all", "queues", "exchanges", "classic_queues", "quorum_queues", "streams"];

/** @returns {Promise<Child[]>} */
export async function policiesView() {
  /** @type {{ policies: Policy[] }} */
  const { policies } = await get(["policies"]);
  policies.sort((a, b) => b.priority - a.priority);
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, "Policies"),
      button("New policy", () => edit(false)),
      button("New operator policy", () => edit(true)),
    ),
    h(
      "section",
      {},
      note("Of the policies that match a queue or an exchange, only that with the highest priority applies."),
      policyTable(policies, false),
    ),
    section(
      "Operator policies",
      note("An operator policy caps the limits of declares and of policies."),
      policyTable(policies, true),
    ),
  ];
}

/**
 * @param {Subject} subject
 * @param {import("../types.js").Source} source
 * @returns {string}
 */
export function sourceText(subject, source) {
  return source === "declared" ? source : `${kindText(source === "operator_policy")} ${subject[source]}`;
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
  return h("span", {}, value, " ", badge(sourceText(subject, source), source === "declared" ? "" : "info"));
}

/**
 * @param {Subject} subject
 * @returns {[string, Child][]}
 */
export function policyPairs({ policy, operator_policy }) {
  return [
    ["Policy", policy && link(policy, ["policies"])],
    ["Operator policy", operator_policy && link(operator_policy, ["policies"])],
  ];
}

/**
 * @param {Policy[]} policies
 * @param {boolean} isOperator
 * @returns {HTMLElement}
 */
function policyTable(policies, isOperator) {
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
      (it) => [button("Edit", () => edit(isOperator, it)), " ", button("Clear", () => clear(it), "danger")],
      "actions",
    ],
  ]);
}

/**
 * @param {boolean} operator
 * @param {Policy} [old]
 */
function edit(operator, old) {
  ask({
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
      await request("PUT", ["policies", old?.name ?? name.trim()], { operator }, policy);
      return [`The ${kindText(operator)} is saved.`];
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

/** @param {Policy} policy */
function clear({ name, operator }) {
  ask({
    title: `Clear the ${kindText(operator)} ${name}?`,
    text: "Its queues and exchanges get the next matching policy, or their declared settings.",
    submit: "Clear",
    isDestructive: true,
    run: () =>
      request("DELETE", ["policies", name], { operator }).then(() => [`Cleared the ${kindText(operator)} ${name}.`]),
  });
}

/**
 * @param {boolean} isOperator
 * @returns {string}
 */
function kindText(isOperator) {
  return isOperator ? "operator policy" : "policy";
}
