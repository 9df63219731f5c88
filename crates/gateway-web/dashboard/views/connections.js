// The connections of all nodes and protocols, and the channels of one.

import { ask } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { age, bytes, bytesPerSecond, count, duration, number, time } from "../format.js";
import {
  alert,
  badge,
  button,
  filters,
  link,
  note,
  pairs,
  section,
  sortable,
  sorted,
  table,
  withCommands,
} from "../widgets.js";

/** @typedef {import("../route.js").View} View */

const ROWS_MAX = 200;

/**
 * @param {View} view
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function connectionsView(view) {
  /** @type {{ connections: import("../types.js").Connection[], omitted: number, failed: { address: string }[] }} */
  const { connections, omitted, failed } = await get(view, ["connections"]);
  const search = view.params.get("search") ?? "";
  // A node does not tell the page's sockets from other HTTP requests of its user, so a search or an order lists all.
  const isPlainList = !search && !view.params.has("sort");
  const others = connections.filter(
    (it) =>
      !(isPlainList && it.protocol === "http" && !it.session && !it.blocked && it.user === (view.user || it.user)),
  );
  const hidden = connections.length - others.length;
  const found = others.filter((it) =>
    [it.protocol, it.user, it.vhost, it.address, it.name, it.node_name]
      .join("\n")
      .toLowerCase()
      .includes(search.trim().toLowerCase()),
  );
  const shown = sorted(view, found, {
    in: (it) => it.received_bytes_per_second,
    out: (it) => it.sent_bytes_per_second,
    channels: (it) => it.channels,
    age: (it) => -it.connected_at_ms,
  }).slice(0, ROWS_MAX);
  return [
    h("h1", {}, "Connections"),
    failed.length > 0 &&
      alert("warning", `The connections of ${failed.map(({ address }) => address).join(", ")} are missing: no answer.`),
    omitted > 0 && alert("warning", `The nodes left out ${count(omitted, "connection")}, also from search and order.`),
    h(
      "section",
      { class: "dense" },
      filters(
        view,
        [{ name: "search", label: "Search", type: "search", value: search, hint: "user, protocol, address" }],
        null,
      ),
      table(
        shown.map((it, row) => ({ ...it, row })),
        ({ id, row }) => id || String(row),
        "No connections match.",
        [
          ["Protocol", ({ protocol }) => protocol],
          ["Client", ({ id, address }) => (id ? link(view, address, ["connections", id]) : address)],
          ["Name", ({ name }) => name, "text"],
          ["User", ({ user }) => user, "name"],
          ["Vhost", ({ vhost }) => vhost, "name"],
          ["Node", ({ node_name }) => node_name, "name"],
          [sortable(view, "In", "in"), (it) => bytesPerSecond(it.received_bytes_per_second), "number"],
          [sortable(view, "Out", "out"), (it) => bytesPerSecond(it.sent_bytes_per_second), "number"],
          [sortable(view, "Channels", "channels"), ({ channels }) => number(channels), "number"],
          [sortable(view, "Age", "age"), ({ connected_at_ms }) => age(connected_at_ms), "number"],
          ["State", state, "badges"],
          ["", (it) => closeButton(view, it), "actions"],
        ],
      ),
      hidden > 0 &&
        h(
          "p",
          { class: "muted" },
          `Not listed: ${count(hidden, "HTTP connection")} without a consumer, such as those of this page. `,
          link(view, "Show them", ["connections"], { search: "http" }),
        ),
    ),
    note(
      `${number(shown.length)} of ${count(connections.length + omitted, "connection")}. In: from the client. Out: to it.`,
    ),
  ];
}

/**
 * @param {View} view
 * @param {string} id
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function connectionView(view, id) {
  /** @type {{ connections: import("../types.js").Connection[], omitted: number, failed: unknown[] }} */
  const { connections, omitted, failed } = await get(view, ["connections"], { id, details: true });
  const [it] = connections;
  if (!it) {
    const text = omitted || failed.length ? "has ended, or its node has not reported it" : "has ended";
    return [alert("info", `This connection ${text}. `, link(view, "All connections", ["connections"]))];
  }
  return [
    h("div", { class: "row" }, h("h1", {}, `Connection from ${it.address}`), closeButton(view, it)),
    h(
      "section",
      { class: "columns" },
      pairs([
        ["State", state(it)],
        ["Name", it.name],
        ["Protocol", `${it.protocol}${it.tls ? " with TLS" : ""}`],
        ["User", it.user],
        ["Vhost", it.vhost],
      ]),
      pairs([
        ["Node", it.node_name],
        ["Connected", time(it.connected_at_ms)],
        ["In", `${bytesPerSecond(it.received_bytes_per_second)}, ${bytes(it.received_bytes)} in total`],
        ["Out", `${bytesPerSecond(it.sent_bytes_per_second)}, ${bytes(it.sent_bytes)} in total`],
        ["Heartbeat", it.amqp && (it.amqp.heartbeat_ms ? duration(it.amqp.heartbeat_ms) : "none")],
      ]),
    ),
    it.amqp && channelsSection(view, it.amqp.channels, it.vhost),
  ];
}

/**
 * @param {View} view
 * @param {import("../types.js").Channel[]} channels
 * @param {string} vhost
 * @returns {HTMLElement}
 */
function channelsSection(view, channels, vhost) {
  const shown = channels.slice(0, ROWS_MAX);
  /** @type {(limit: number) => string} */
  const prefetch = (limit) => (limit ? number(limit) : "unlimited");
  /** @type {(consumer: { tag: string, queue: string }) => HTMLElement} */
  const consumer = ({ tag, queue }) => h("div", {}, link(view, queue, ["queues", queue], { vhost }), ` as ${tag}`);
  return section(
    shown.length < channels.length ? `Channels (${shown.length} of ${number(channels.length)})` : "Channels",
    table(shown, (it) => String(it.number), "The connection has no channels.", [
      ["Channel", (it) => it.number, "number"],
      ["Mode", (it) => (it.confirm ? "confirms" : it.transactional ? "transactions" : "–")],
      ["Prefetch", (it) => prefetch(it.prefetch), "number"],
      ["Global prefetch", (it) => prefetch(it.global_prefetch), "number"],
      ["Leased", (it) => number(it.unacked), "number"],
      ["Unconfirmed", (it) => number(it.unconfirmed), "number"],
      ["Consumers", (it) => it.consumers.slice(0, ROWS_MAX).map(consumer), "text"],
    ]),
  );
}

/**
 * @param {import("../types.js").Connection} connection
 * @returns {HTMLElement}
 */
function state({ blocked }) {
  return blocked ? h("span", {}, badge("blocked", "warning"), " ", withCommands(blocked)) : badge("open", "good");
}

/**
 * @param {View} view
 * @param {import("../types.js").Connection} connection
 * @returns {import("../dom.js").Child} Nothing if its node is too old to close it.
 */
export function closeButton(view, connection) {
  return connection.id && button("Close", () => close(view, connection), "danger");
}

/**
 * @param {View} view
 * @param {import("../types.js").Connection} connection
 */
function close(view, { id, user, address }) {
  ask(view, {
    title: `Close the connection of ${user} from ${address}?`,
    text: "Its leased messages are requeued, and its exclusive queues are deleted. The client may connect again.",
    fields: [{ name: "reason", label: "Reason" }],
    submit: "Close connection",
    isDestructive: true,
    run: async ({ reason }) => {
      /** @type {{ closed: boolean }} */
      const { closed } = await request(view, "DELETE", ["connections", id], { reason });
      return [closed ? "The connection is closed." : "The connection had already ended."];
    },
  });
}
