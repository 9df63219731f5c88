// Exchanges and bindings, and the queues that a routing key would reach.

import { ask } from "../actions.js";
import { call, get, request } from "../api.js";
import { h } from "../dom.js";
import { parseDuration, read } from "../fields.js";
import { count, duration, number } from "../format.js";
import { alert, button, filters, link, note, pairs, section, sortable, sorted, table } from "../widgets.js";
import { bindingsTable, DEFAULT_EXCHANGE } from "./bindings.js";
import { graph } from "./graph.js";
import { PLACEMENT_FIELD } from "./placements.js";
import { policyPairs, withSource } from "./policies.js";
import { publishToExchange } from "./publish.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Exchange} Exchange
 * @typedef {{ publish_in_details?: { rate: number }, publish_out_details?: { rate: number } }} Stats
 */

const ROWS_MAX = 200;
const KINDS = ["direct", "topic", "fanout", "headers", "x-consistent-hash", "x-modulus-hash", "x-local-random"];

/**
 * @param {View} view
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function routingView(view) {
  /** @type {[{ exchanges: Exchange[] }, Map<string, Stats>]} */
  const [{ exchanges }, stats] = await Promise.all([get(view, ["exchanges"]), loadStats(view)]);
  if (!exchanges.length) {
    return [
      h(
        "div",
        { class: "row" },
        h("h1", {}, "Routing"),
        button("New exchange", () => declare(view)),
      ),
      h("section", {}, note("This vhost has no exchanges that you may see.")),
    ];
  }
  const [key, header] = [view.params.get("key"), view.params.get("header")];
  const chosen = exchanges.find(({ name }) => name === view.params.get("exchange"));
  const isAsked = Boolean(key || header) || Boolean(chosen);
  const source = chosen ?? exchanges.reduce((most, it) => (it.bindings.length > most.bindings.length ? it : most));
  /** @type {{ queues: string[], exchanges: string[] } | null} */
  const route = isAsked
    ? await get(view, ["exchanges", source.name, "route"], {
        routing_key: key,
        header: header?.includes("=") && header,
      })
    : null;
  const form = filters(
    view,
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
      isAsked && link(view, "Show all exchanges", ["routing"]),
      button("New exchange", () => declare(view)),
    ),
    h(
      "section",
      {},
      form,
      h("div", { id: "route", role: "status" }, outcome(view, route?.queues)),
      await graph(view, exchanges, roots, route),
    ),
    chosen && settingsSection(view, chosen),
    exchangesSection(view, exchanges, stats),
    bindingsTable(view, bindings, exchanges, { source: source.name }),
  ];
}

/**
 * @param {View} view
 * @returns {Promise<Map<string, Stats>>} By exchange, from the management API. Empty if that fails.
 */
async function loadStats(view) {
  const path = `api/exchanges/${encodeURIComponent(view.vhost)}`;
  /** @type {{ answer: { name: string, message_stats: Stats }[] } | null} */
  const found = await call(view, "GET", path, { columns: "name,message_stats" }).catch(() => null);
  return new Map(found?.answer.map(({ name, message_stats }) => [name || DEFAULT_EXCHANGE, message_stats]));
}

/**
 * @param {View} view
 * @param {Exchange[]} exchanges
 * @param {Map<string, Stats>} stats
 * @returns {HTMLElement}
 */
function exchangesSection(view, exchanges, stats) {
  /** @type {Record<string, (exchange: Exchange) => number | undefined>} */
  const values = {
    in: ({ name }) => stats.get(name)?.publish_in_details?.rate,
    out: ({ name }) => stats.get(name)?.publish_out_details?.rate,
    // Most publishes to the default exchange go straight to their queue, and are not in this total.
    received: ({ name, received }) => (name === DEFAULT_EXCHANGE ? undefined : received),
    unroutable: ({ unroutable }) => unroutable,
  };
  /** @type {(title: string, key: string, ifAbsent?: string) => import("../widgets.js").Column<Exchange>} */
  const column = (title, key, ifAbsent = "?") => [
    sortable(view, title, key),
    (exchange) => {
      const value = values[key](exchange);
      return value === undefined ? ifAbsent : number(value);
    },
    "number",
  ];
  return section(
    heading("Exchanges", exchanges.length),
    table(sorted(view, exchanges, values).slice(0, ROWS_MAX), ({ name }) => name, "", [
      ["Name", ({ name }) => h("a", { href: view.withParams({ exchange: name }) }, name), "text"],
      ["Kind", ({ kind }) => kind],
      ["Policy", ({ policy }) => policy && link(view, policy, ["policies"]), "name"],
      column("In/s", "in"),
      column("Out/s", "out"),
      column("Received", "received", "–"),
      column("Unroutable", "unroutable"),
      ["", (exchange) => actions(view, exchange), "actions"],
    ]),
  );
}

/**
 * @param {View} view
 * @param {Exchange} exchange
 * @returns {import("../dom.js").Child[]}
 */
function actions(view, exchange) {
  return [
    button("Publish", () => publishToExchange(view, exchange.name, view.params.get("key"), view.params.get("header"))),
    !exchange.name.startsWith("amq.") && button("Delete", () => remove(view, exchange), "danger"),
  ];
}

/** @param {View} view */
function declare(view) {
  ask(view, {
    title: "New exchange",
    fields: [
      { name: "name", label: "Name", required: true },
      { name: "kind", label: "Kind", options: KINDS },
      { name: "alternate_exchange", label: "Alternate exchange", help: "for unroutable messages", hint: "none" },
      { name: "dedup_window_ms", label: "Dedup window", help: "such as 10m", hint: "none" },
      PLACEMENT_FIELD,
    ],
    submit: "Create",
    run: async ({ name, kind, alternate_exchange, placement, ...values }) => {
      const settings = {
        kind,
        alternate_exchange: alternate_exchange.trim() || null,
        dedup_window_ms: await read(view, values, "dedup_window_ms", parseDuration),
        placement: placement.trim() || null,
      };
      /** @type {{ created: boolean }} */
      const { created } = await request(view, "PUT", ["exchanges", name.trim()], {}, settings);
      return [created ? `Created the exchange ${name}.` : `The exchange ${name} already exists.`];
    },
  });
}

/**
 * @param {View} view
 * @param {Exchange} exchange
 */
function remove(view, { name, bindings }) {
  ask(view, {
    title: `Delete the exchange ${name}?`,
    text: `This removes its ${count(bindings.length, "binding")}, and those that lead to it. Queues keep their messages.`,
    submit: "Delete",
    isDestructive: true,
    run: async () => {
      await request(view, "DELETE", ["exchanges", name]);
      if (view.isCurrent() && view.params.get("exchange") === name) location.replace(view.url(["routing"]));
      return [`Deleted the exchange ${name}.`];
    },
  });
}

/**
 * @param {View} view
 * @param {Exchange} exchange
 * @returns {HTMLElement}
 */
function settingsSection(view, exchange) {
  const { alternate_exchange, dedup_window_ms, dedup_max_ids, placement } = exchange.settings;
  return h(
    "section",
    {},
    h("div", { class: "row" }, h("h2", {}, `Exchange ${exchange.name}`), actions(view, exchange)),
    pairs([
      ...policyPairs(view, exchange),
      ["Placement", placement],
      ["Alternate exchange", withSource(exchange, "alternate_exchange", alternate_exchange || "none")],
      ["Dedup window", withSource(exchange, "dedup_window_ms", dedup_window_ms ? duration(dedup_window_ms) : "none")],
      ["Max dedup ids", withSource(exchange, "dedup_max_ids", number(dedup_max_ids))],
    ]),
  );
}

/**
 * @param {View} view
 * @param {string[] | undefined} queues
 * @returns {HTMLElement}
 */
function outcome(view, queues) {
  if (!queues) return note("Type a routing key to see which queues would get the message. Nothing is published.");
  if (!queues.length) return alert("warning", "No queue would get this message.");
  const links = queues
    .slice(0, ROWS_MAX)
    .flatMap((name, index) => [index > 0 && ", ", link(view, name, ["queues", name])]);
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
