// The consumers of a queue, with their connections and the messages that they hold.

import { get, ifAllowed } from "../api.js";
import { h } from "../dom.js";
import { age, duration, marked, number } from "../format.js";
import { link, section, table } from "../widgets.js";
import { closeButton } from "./connections.js";
import { browse } from "./messages.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("./messages.js").Message} Message
 *
 * @typedef {object} Consumer
 * @property {string | null} name
 * @property {string} session
 * @property {number} consumer
 * @property {number} credit
 * @property {number} in_flight
 * @property {number | null} lease_ms
 * @property {string | null} node_name
 * @property {import("../types.js").Connection | null} connection
 */

const LEASES_READ_MAX = 500;
const LEASES_SHOWN_MAX = 5;
const CONSUMERS_SHOWN_MAX = 200;

/**
 * @param {View} view
 * @param {import("../types.js").Queue} queue
 * @returns {Promise<HTMLElement>}
 */
export async function consumersSection(view, { name, counts, partial }) {
  /** @type {[{ consumers: Consumer[], other_holders: Consumer[] }, { messages: Message[] } | null]} */
  const [{ consumers, other_holders }, leased] = await Promise.all([
    get(view, ["queues", name, "consumers"]),
    counts.leased ? ifAllowed(browse(view, name, { state: "leased" }, LEASES_READ_MAX)) : null,
  ]);
  const shown = consumers.slice(0, CONSUMERS_SHOWN_MAX);
  const others = other_holders
    .slice(0, CONSUMERS_SHOWN_MAX)
    .map((holder) => ({ ...holder, name: holder.consumer ? "(cancelled)" : "(basic.get)", isOther: true }));
  /** @type {(Consumer & { isOther?: boolean })[]} */
  const rows = [...shown, ...others];
  return section(
    shown.length < counts.consumers ? `Consumers (${shown.length} of ${number(counts.consumers)})` : "Consumers",
    table(rows, (consumer) => `${consumer.session}/${consumer.consumer}`, "The queue has no consumers.", [
      ["Name", (consumer) => consumer.name || `session ${consumer.session}`, "text"],
      [
        "Connection",
        ({ connection: it }) => (it ? [h("div", {}, it.name), `${it.protocol} ${it.address}`] : "–"),
        "text",
      ],
      ["User", ({ connection }) => connection?.user ?? "–", "name"],
      ["Node", ({ node_name }) => node_name ?? "–", "name"],
      ["Lease", (it) => (it.isOther && it.consumer ? "–" : it.lease_ms ? duration(it.lease_ms) : "no timeout")],
      ["Prefetch", (consumer) => (consumer.isOther ? "–" : number(consumer.credit)), "number"],
      ["Leased", (consumer) => marked(consumer.in_flight, partial && { age_ms: null }), "number"],
      ["Holds, and for how long", (consumer) => held(view, name, consumer, leased?.messages ?? []), "text"],
      ["", ({ connection }) => connection && closeButton(view, connection), "actions"],
    ]),
  );
}

/**
 * @param {View} view
 * @param {string} queue
 * @param {Consumer} consumer
 * @param {Message[]} leased
 * @returns {Child[]}
 */
function held(view, queue, { session, consumer, in_flight }, leased) {
  const own = leased.filter(({ lease }) => lease?.session === session && lease.consumer === consumer);
  const links = own
    .slice(0, LEASES_SHOWN_MAX)
    .map(({ message_id, copy_id, lease }) =>
      h(
        "span",
        {},
        link(view, message_id, ["queues", queue, "messages", copy_id]),
        ` (${age(lease?.since_ms ?? null)}) `,
      ),
    );
  return [...links, links.length > 0 && in_flight > links.length && `and ${number(in_flight - links.length)} more`];
}
