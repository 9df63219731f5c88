// The messages of a stream, or the acked messages in a queue's history, by time and header.

import { ask, sentence } from "../actions.js";
import { get, request } from "../api.js";
import { byId, h } from "../dom.js";
import { FieldError, labelled, parsePairs, parseTime, read } from "../fields.js";
import { age, bytes, count, duration, time } from "../format.js";
import { button, filters, formValues, link, note, section, skippedAlerts, table } from "../widgets.js";
import { bodyCell, browsePage, PAGE_SIZE } from "./messages.js";
import { isStream } from "./queues.js";
import { replayForm } from "./replay.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("../types.js").Queue} Queue
 * @typedef {import("./messages.js").Message} Message
 * @typedef {{ headers: Record<string, string>, published_from_ms?: number, published_before_ms?: number }} Filter
 * @typedef {{ filter: Filter, text: string }} Selection The text describes the filter in a sentence.
 */

/**
 * @param {View} view
 * @param {Queue} queue
 * @returns {Promise<Child[]>}
 */
export async function keptTab(view, queue) {
  const { name } = queue;
  const values = Object.fromEntries(view.params);
  const { since, before, header, from, queue_id } = values;
  const verb = isStream(queue) ? "Entered" : "Acked";
  const fields = [
    { name: "since", label: `${verb} since`, value: since, hint: "2h or 2026-12-24 18:00" },
    { name: "before", label: `${verb} before`, value: before, hint: "30m" },
    { name: "header", label: "Header", value: header, hint: "name=value" },
  ];
  const form = filters(view, fields, "Filter");
  form.id = "filter";
  /** @type {Filter} */
  let filter;
  try {
    filter = await filterOf(view, values);
  } catch (error) {
    if (!(error instanceof FieldError)) throw error;
    return [h("div", {}), h("section", {}, false, form, h("p", {}, sentence(labelled(error, fields).message)))];
  }
  const { headers, ...times } = filter;
  const pair = Object.entries(headers)[0]?.join("=");
  const query = { ...times, header: pair, state: !isStream(queue) && "acked", body: true, limit: PAGE_SIZE };
  // One request for each page, because a filter may have to read gigabytes.
  const [{ messages, next, skipped_shards, queue_id: pageQueueId }, heading] = await Promise.all([
    browsePage(view, name, { ...query, from, queue_id: from && queue_id }),
    !isStream(queue) && historyRow(view, queue),
  ]);
  const ifEmpty = next ? "No messages match so far. The next page searches on." : "No messages match.";
  return [
    h("div", {}, skippedAlerts(skipped_shards)),
    h(
      "section",
      {},
      heading,
      form,
      table(messages, (message) => message.copy_id, ifEmpty, columns(view, queue)),
    ),
    h(
      "div",
      { class: "row" },
      from && h("a", { href: view.withParams({ from: null }) }, "First page"),
      next && h("a", { href: view.withParams({ from: next, queue_id: pageQueueId }) }, "Next page"),
    ),
    section(
      "Replay",
      note("Publishes all messages that match the filter again, on every page. You see their number first."),
      replayForm(view, queue, () => typedFilter(view, fields)),
    ),
  ];
}

/**
 * @param {View} view
 * @param {Record<string, string>} values
 * @returns {Promise<Filter>} An age counts from now.
 */
async function filterOf(view, values) {
  return {
    headers: (await read(view, values, "header", parsePairs)) ?? {},
    published_from_ms: await read(view, values, "since", parseTime),
    published_before_ms: await read(view, values, "before", parseTime),
  };
}

/**
 * @param {View} view
 * @param {import("../widgets.js").Field[]} fields
 * @returns {Promise<Selection>} As the form shows it, which the user may not have submitted.
 */
async function typedFilter(view, fields) {
  const values = formValues({ currentTarget: byId("filter") });
  const filter = await filterOf(view, values).catch((error) => {
    throw new Error(labelled(error, fields).message);
  });
  const { headers, published_from_ms: since, published_before_ms: before } = filter;
  const texts = [since && time(since), before && time(before), Object.entries(headers)[0]?.join("=")];
  const given = fields.flatMap(({ label }, at) => (texts[at] ? `${label.toLowerCase()} ${texts[at]}` : []));
  return { filter, text: given.length ? `Filter: ${given.join(", ")}.` : "No filter is set." };
}

/**
 * @param {View} view
 * @param {Queue} queue
 * @returns {Promise<HTMLElement>}
 */
async function historyRow(view, { name, settings, partial }) {
  /** @type {import("../types.js").StreamInfo | null} It needs every partition. */
  const info = partial ? null : await get(view, ["queues", name, "stream"]);
  const size = info ? `${count(info.messages, "message")}, ${bytes(info.bytes)}` : "size unknown";
  const oldest = info?.oldest_at_ms ? ` The oldest was acked ${age(info.oldest_at_ms)} ago.` : "";
  const limits = `Kept for ${duration(Number(settings.keep_acked_ms))}, up to ${bytes(Number(settings.keep_bytes))}.`;
  return h(
    "div",
    { class: "row" },
    h("h2", {}, `History: ${size}`, h("small", {}, limits + oldest)),
    button("Clear history", () => clear(view, name), "danger"),
  );
}

/**
 * @param {View} view
 * @param {Queue} queue
 * @returns {import("../widgets.js").Column<Message>[]}
 */
function columns(view, queue) {
  /** @type {import("../widgets.js").Column<Message>} */
  const first = isStream(queue)
    ? ["Offset", ({ copy_id }) => copy_id.split("@")[1]]
    : ["Acked", ({ acked_at_ms }) => acked_at_ms && time(acked_at_ms)];
  return [
    first,
    ["Id", ({ message_id, copy_id }) => link(view, message_id, ["queues", queue.name, "messages", copy_id])],
    ["Published", (message) => `${age(message.published_at_ms)} ago`, "number"],
    ["Size", (message) => bytes(message.content_bytes), "number"],
    ["Body", bodyCell, "text"],
  ];
}

/**
 * @param {View} view
 * @param {string} name
 */
function clear(view, name) {
  ask(view, {
    title: `Clear the history of ${name}?`,
    text: "This removes all acked messages, whatever the filter. They cannot be replayed afterwards.",
    submit: "Clear history",
    isDestructive: true,
    run: async () => {
      /** @type {{ trimmed: number }} */
      const { trimmed } = await request(view, "POST", ["queues", name, "trim"], {}, { before: "next" });
      return [`Removed ${count(trimmed, "acked message")}.`];
    },
  });
}
