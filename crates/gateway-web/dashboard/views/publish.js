// The dialog that publishes a message to a queue or an exchange.

import { ask } from "../actions.js";
import { request } from "../api.js";
import { parseCount, parseDuration, parsePairs, read } from "../fields.js";
import { link } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {{ message_id: string, unroutable: number[], duplicates: { state: string }[],
 *   replacements?: { replaced_message_id: string }[] }} Published
 */

/** The AMQP properties that have a field. */
const PROPERTIES = [
  { name: "content_type", label: "Content type", hint: "application/json" },
  { name: "message_id", label: "AMQP message id" },
  { name: "correlation_id", label: "Correlation id" },
  { name: "reply_to", label: "Reply to" },
  { name: "type", label: "Type" },
];

/** @type {import("../widgets.js").FieldGroup[]} The parts of a message that most publishers leave out. */
export const MESSAGE_GROUPS = [
  {
    title: "Delay, expiry, order and deduplication",
    fields: [
      { name: "delay_ms", label: "Delay", help: "such as 30s", hint: "none" },
      { name: "ttl_ms", label: "Time to live", help: "such as 1h", hint: "that of the queue" },
      { name: "priority", label: "Priority", help: "0 to 9", hint: "0" },
      { name: "group", label: "Group", hint: "none" },
      { name: "dedup_id", label: "Dedup id", hint: "none" },
    ],
  },
  { title: "AMQP properties", fields: PROPERTIES },
];

/**
 * @param {View} view
 * @param {string} queue
 */
export function publishToQueue(view, queue) {
  publish(view, `Publish to ${queue}`, { queue }, [], null);
}

/**
 * @param {View} view
 * @param {string} exchange
 * @param {string | null} key The initial routing key.
 * @param {string | null} headers The initial headers.
 */
export function publishToExchange(view, exchange, key, headers) {
  const routing = [{ name: "routing_key", label: "Routing key", value: key }];
  publish(view, `Publish to the exchange ${exchange}`, { exchange }, routing, headers);
}

/**
 * @param {View} view
 * @param {string} title
 * @param {{ queue: string } | { exchange: string }} target
 * @param {import("../widgets.js").Field[]} routing
 * @param {string | null} headers
 */
function publish(view, title, target, routing, headers) {
  ask(view, {
    title,
    fields: [...routing, ...messageFields(headers)],
    groups: MESSAGE_GROUPS,
    submit: "Publish",
    run: async (values) =>
      report(view, await request(view, "POST", ["publish"], {}, { ...target, ...(await messageOf(view, values)) })),
  });
}

/**
 * @param {string | null} headers The initial headers.
 * @returns {import("../widgets.js").Field[]}
 */
export function messageFields(headers) {
  return [
    { name: "body", label: "Body", type: "lines" },
    { name: "headers", label: "Headers", help: "one name=value on each line", type: "lines", value: headers },
  ];
}

/**
 * @param {View} view
 * @param {Record<string, string>} values Those of `messageFields` and `MESSAGE_GROUPS`, and the routing key.
 * @returns {Promise<object>}
 */
export async function messageOf(view, values) {
  const { routing_key, body, group, dedup_id } = values;
  const given = PROPERTIES.map(({ name }) => [name, values[name]]).filter(([, value]) => value);
  return {
    routing_key,
    body,
    headers: await read(view, values, "headers", parsePairs),
    delay_ms: await read(view, values, "delay_ms", parseDuration),
    ttl_ms: await read(view, values, "ttl_ms", parseDuration),
    priority: await read(view, values, "priority", parseCount),
    group,
    dedup_id,
    properties: given.length ? Object.fromEntries(given) : undefined,
  };
}

/**
 * @param {View} view
 * @param {Published} published
 * @returns {import("../dom.js").Child[]}
 */
function report(view, { message_id: id, unroutable, duplicates: [duplicate], replacements }) {
  const trace = link(view, id, ["trace"], { id });
  if (duplicate) return ["Not published: it is a duplicate of ", trace, `, which is ${duplicate.state}.`];
  if (unroutable.length) return ["Published ", trace, " to the subscribers. No binding leads it to a queue."];
  const replaced = replacements?.[0]?.replaced_message_id;
  if (replaced)
    return ["Published ", trace, ", which replaces ", link(view, replaced, ["trace"], { id: replaced }), "."];
  return ["Published ", trace, "."];
}
