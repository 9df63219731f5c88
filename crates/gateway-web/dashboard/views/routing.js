// Exchanges and bindings, and the queues that a routing key would reach.

import { get } from "../api.js";
import { h } from "../dom.js";
import { count, duration, number } from "../format.js";
import { params, withParams } from "../route.js";
import { alert, filters, link, note, pairs, section, table } from "../widgets.js";
import { condition, graph } from "./graph.js";
import { policyPairs, withSource } from "./policies.js";

/** @typedef {import("../types.js").Exchange} Exchange */

const ROWS_MAX = 200;

/** @returns {Promise<import("../dom.js").Child[]>} */
export async function routingView() {
  /** @type {{ exchanges: Exchange[] }} */
  const { exchanges } = await get(["exchanges"]);
  if (!exchanges.length) {
    return [
      h("h1", {}, "Routing"),
      h("section", {}, note("This vhost has no exchanges. Messages are published directly to queues.")),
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
    h("div", { class: "row" }, h("h1", {}, "Routing"), isAsked && link("Show all exchanges", ["routing"])),
    h(
      "section",
      {},
      form,
      h("div", { id: "route", role: "status" }, outcome(route?.queues)),
      graph(exchanges, roots, route),
    ),
    chosen && settingsSection(chosen),
    h(
      "div",
      { class: "columns" },
      section(
        heading("Exchanges", exchanges.length),
        table(exchanges.slice(0, ROWS_MAX), ({ name }) => name, "", [
          ["Name", ({ name }) => h("a", { href: withParams({ exchange: name }) }, name), "text"],
          ["Kind", ({ kind }) => kind],
          ["Policy", ({ policy }) => policy && link(policy, ["policies"]), "text"],
          ["Received", ({ received }) => number(received), "number"],
          ["Unroutable", ({ unroutable }) => number(unroutable), "number"],
        ]),
      ),
      section(
        heading("Bindings", bindings.length),
        table(bindings.slice(0, ROWS_MAX), (binding) => JSON.stringify(binding), "There are no bindings.", [
          ["From", (binding) => binding.source, "text"],
          ["Key or headers", (binding) => h("code", {}, condition(binding)), "text"],
          [
            "To",
            ({ destination, name }) => (destination === "queue" ? link(name, ["queues", name]) : `exchange ${name}`),
            "text",
          ],
        ]),
      ),
    ),
  ];
}

/**
 * @param {Exchange} exchange
 * @returns {HTMLElement}
 */
function settingsSection(exchange) {
  const { alternate_exchange, dedup_window_ms, dedup_max_ids } = exchange.settings;
  return section(
    `Settings of ${exchange.name}`,
    pairs([
      ...policyPairs(exchange),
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
