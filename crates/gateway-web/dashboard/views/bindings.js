// The table of bindings, and the dialogs that add and remove one.

import { ask } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { parsePairs } from "../fields.js";
import { number } from "../format.js";
import { button, link, note, table } from "../widgets.js";
import { condition } from "./graph.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Binding} Binding
 * @typedef {import("../types.js").Exchange} Exchange
 */

/** It routes by queue name, and cannot be bound. */
export const DEFAULT_EXCHANGE = "amq.default";
const ROWS_MAX = 200;

/**
 * @param {View} view
 * @param {string} queue
 * @returns {Promise<HTMLElement>} The bindings that lead to the queue.
 */
export async function bindingsSection(view, queue) {
  /** @type {{ exchanges: Exchange[] }} */
  const { exchanges } = await get(view, ["exchanges"]);
  const all = exchanges.flatMap(({ bindings }) => bindings);
  return bindingsTable(
    view,
    all.filter((it) => it.destination === "queue" && it.name === queue),
    exchanges,
    { queue },
  );
}

/**
 * @param {View} view
 * @param {Binding[]} bindings
 * @param {Exchange[]} exchanges The possible sources of a new one.
 * @param {{ source?: string, queue?: string }} preset
 * @returns {HTMLElement}
 */
export function bindingsTable(view, bindings, exchanges, preset) {
  const sources = exchanges.map(({ name }) => name).filter((name) => name !== DEFAULT_EXCHANGE);
  /** @type {(name: string) => HTMLElement} */
  const exchangeLink = (name) => link(view, name, ["routing"], { exchange: name });
  return h(
    "section",
    { id: "bindings" },
    h(
      "div",
      { class: "row" },
      h("h2", {}, "Bindings"),
      sources.length > 0 && button("New binding", () => bind(view, sources, preset)),
    ),
    table(bindings.slice(0, ROWS_MAX), (binding) => JSON.stringify(binding), "There are no bindings.", [
      ["From", ({ source }) => exchangeLink(source), "text"],
      ["Key or headers", (binding) => h("code", {}, condition(binding)), "text"],
      [
        "To",
        ({ destination, name }) =>
          destination === "queue" ? link(view, name, ["queues", name]) : ["exchange ", exchangeLink(name)],
        "text",
      ],
      ["", (binding) => button("Unbind", () => unbind(view, binding), "danger"), "actions"],
    ]),
    bindings.length > ROWS_MAX && note(`Only ${ROWS_MAX} of ${number(bindings.length)} bindings are shown.`),
  );
}

/**
 * @param {View} view
 * @param {string[]} sources
 * @param {{ source?: string, queue?: string }} preset
 */
function bind(view, sources, preset) {
  ask(view, {
    title: "New binding",
    text: "A direct or topic exchange compares the routing key, and a headers exchange the headers.",
    fields: [
      { name: "source", label: "From exchange", options: sources, value: preset.source },
      { name: "routing_key", label: "Routing key", hint: "order.*.eu" },
      { name: "destination", label: "To", options: ["queue", "exchange"] },
      { name: "name", label: "Name", value: preset.queue, required: true },
      { name: "headers", label: "Headers, one on each line: name=value, or a name for any value", type: "lines" },
      { name: "match", label: "Headers that must match", options: ["all", "any"] },
    ],
    submit: "Bind",
    run: async ({ source, routing_key, destination, name, headers, match }) => {
      const target = name === preset.queue ? name : name.trim();
      const binding = { [destination]: target, routing_key, headers: headerMatch(headers, match === "any") };
      /** @type {{ created: boolean }} */
      const { created } = await request(view, "POST", ["exchanges", source, "bind"], {}, binding);
      return [created ? `Bound ${target} to ${source}.` : "This binding already exists."];
    },
  });
}

/**
 * @param {string} text
 * @param {boolean} any
 * @returns {import("../types.js").HeaderMatch | null}
 */
function headerMatch(text, any) {
  const lines = text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);
  const headers = parsePairs(lines.filter((line) => line.includes("=")).join("\n"));
  return lines.length ? { any, headers, present: lines.filter((line) => !line.includes("=")) } : null;
}

/**
 * @param {View} view
 * @param {Binding} binding
 */
function unbind(view, binding) {
  const { source, destination, name, routing_key, headers } = binding;
  ask(view, {
    title: `Unbind ${name} from ${source}?`,
    text: `This removes the binding ${condition(binding) || "without a key"}. Messages that it has routed stay.`,
    submit: "Unbind",
    isDestructive: true,
    run: async () => {
      await request(view, "POST", ["exchanges", source, "unbind"], {}, { [destination]: name, routing_key, headers });
      return ["The binding is removed."];
    },
  });
}
