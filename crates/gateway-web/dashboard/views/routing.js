// Exchanges and bindings, and the queues that a routing key would reach.

import { ask } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { count, duration, number, parseDuration } from "../format.js";
import { params, url, withParams } from "../route.js";
import { alert, button, filters, link, note, pairs, section, table } from "../widgets.js";
import { bindingsTable, DEFAULT_EXCHANGE } from "./bindings.js";
import { graph } from "./graph.js";
import { PLACEMENT_FIELD } from "./placements.js";
import { policyPairs, withSource } from "./policies.js";
import { publishToExchange } from "./publish.js";

/** @typedef {import("../types.js").Exchange} Exchange */

const ROWS_MAX = 200;
const KINDS = ["direct", "topic", "fanout", "headers", "x-consistent-hash", "x-modulus-hash"];

/** @returns {Promise<import("../dom.js").Child[]>} */
export async function routingView() {
  /** @type {{ exchanges: Exchange[] }} */
  const { exchanges } = await get(["exchanges"]);
  if (!exchanges.length) {
    return [
      h("div", { class: "row" }, h("h1", {}, "Routing"), button("New exchange", declare)),
      h("section", {}, note("This vhost has no exchanges that you may see.")),
    ];
  }
  const [key, header] = [params().get("key"), params().get("header")];
  const chosen = exchanges.find(({ name }) => name === params().get("exchange"));
  const isAsked = Boolean(key || header) || Boolean(chosen);
  const source = chosen ?? exchanges.reduce((most, it) => (it.bindings.length > most.bindings.length ? it : most));
  /** @type {{ queues: string[], exchanges: string[] } | null} */
  const route = isAsked
    ? await get(["exchanges", source.name, "route"], { routing_key: key, header: header?.includes("=") && header })
    : null;
  const form = filters(
    [
      { name: "exchange", label: "Exchange", value: source.name, options: exchanges.map(({ name }) => name) },
      { name: "key", label: "Routing key", value: key, hint: "order.placed.eu" },
      { name: "header", label: "Header", value: header, hint: "name=value" },
    ],
    null,
  );
  const bindings = chosen ? chosen.bindings : exchanges.flatMap((exchange) => exchange.bindings);
  const roots = isAsked
    ? [source]
    : exchanges.filter((exchange) => exchange.bindings.length || !exchange.name.startsWith("amq."));
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, "Routing"),
      isAsked && link("Show all exchanges", ["routing"]),
      button("New exchange", declare),
    ),
    h(
      "section",
      {},
      form,
      h("div", { id: "route", role: "status" }, outcome(route?.queues)),
      graph(exchanges, roots, route),
    ),
    chosen && settingsSection(chosen),
    section(
      heading("Exchanges", exchanges.length),
      table(exchanges.slice(0, ROWS_MAX), ({ name }) => name, "", [
        ["Name", ({ name }) => h("a", { href: withParams({ exchange: name }) }, name), "text"],
        ["Kind", ({ kind }) => kind],
        ["Policy", ({ policy }) => policy && link(policy, ["policies"]), "text"],
        // Most publishes to the default exchange go straight to their queue, and are not counted.
        ["Received", ({ name, received }) => (name === DEFAULT_EXCHANGE ? "–" : number(received)), "number"],
        ["Unroutable", ({ unroutable }) => number(unroutable), "number"],
        ["", actions, "actions"],
      ]),
    ),
    bindingsTable(bindings, exchanges, { source: source.name }),
  ];
}

/**
 * @param {Exchange} exchange
 * @returns {import("../dom.js").Child[]}
 */
function actions(exchange) {
  return [
    button("Publish", () => publishToExchange(exchange.name, params().get("key"), params().get("header"))),
    !exchange.name.startsWith("amq.") && button("Delete", () => remove(exchange), "danger"),
  ];
}

function declare() {
  ask({
    title: "New exchange",
    fields: [
      { name: "name", label: "Name", required: true },
      { name: "kind", label: "Kind", options: KINDS },
      { name: "alternate", label: "Alternate exchange, for unroutable messages" },
      { name: "dedup_window", label: "Dedup window", hint: "10m" },
      PLACEMENT_FIELD,
    ],
    submit: "Create",
    run: async ({ name, kind, alternate, dedup_window, placement }) => {
      const settings = {
        kind,
        alternate_exchange: alternate.trim() || null,
        dedup_window_ms: dedup_window.trim() ? parseDuration(dedup_window) : null,
        placement: placement.trim() || null,
      };
      /** @type {{ created: boolean }} */
      const { created } = await request("PUT", ["exchanges", name.trim()], {}, settings);
      return [created ? `Created the exchange ${name}.` : `The exchange ${name} already exists.`];
    },
  });
}

/** @param {Exchange} exchange */
function remove({ name, bindings }) {
  ask({
    title: `Delete the exchange ${name}?`,
    text: `This removes its ${count(bindings.length, "binding")}, and those that lead to it. Queues keep their messages.`,
    submit: "Delete",
    isDestructive: true,
    run: async () => {
      await request("DELETE", ["exchanges", name]);
      if (params().get("exchange") === name) location.replace(url(["routing"]));
      return [`Deleted the exchange ${name}.`];
    },
  });
}

/**
 * @param {Exchange} exchange
 * @returns {HTMLElement}
 */
function settingsSection(exchange) {
  const { alternate_exchange, dedup_window_ms, dedup_max_ids, placement } = exchange.settings;
  return h(
    "section",
    {},
    h("div", { class: "row" }, h("h2", {}, `Exchange ${exchange.name}`), actions(exchange)),
    pairs([
      ...policyPairs(exchange),
      ["Placement", placement],
      ["Alternate exchange", withSource(exchange, "alternate_exchange", alternate_exchange || "none")],
      ["Dedup window (0: none)", withSource(exchange, "dedup_window_ms", duration(dedup_window_ms))],
      ["Max dedup ids", withSource(exchange, "dedup_max_ids", number(dedup_max_ids))],
    ]),
  );
}

/**
 * @param {string[] | undefined} queues
 * @returns {HTMLElement}
 */
function outcome(queues) {
  if (!queues) return note("Type a routing key to see which queues would get the message. Nothing is published.");
  if (!queues.length) return alert("warning", "No queue would get this message.");
  const links = queues.slice(0, ROWS_MAX).flatMap((name, index) => [index > 0 && ", ", link(name, ["queues", name])]);
  return alert(
    "good",
    `${count(queues.length, "queue")} would get this message: `,
    links,
    queues.length > ROWS_MAX && ", …",
  );
}

/**
 * @param {string} title
 * @param {number} total
 * @returns {string}
 */
function heading(title, total) {
  return total > ROWS_MAX ? `${title} (${ROWS_MAX} of ${number(total)})` : title;
}
