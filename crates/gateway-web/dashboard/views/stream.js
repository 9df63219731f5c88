// The summary of a stream: its offsets, its retention and its readers, and the dialogs that change them.

import { ask } from "../actions.js";
import { get, request } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { parseTime, read } from "../fields.js";
import { age, bytes, count, duration, number, rate } from "../format.js";
import { alert, button, link, note, section, table, tiles } from "../widgets.js";
import { bindingsSection } from "./bindings.js";
import { findingAlert } from "./findings.js";
import { settingsSection } from "./settings.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("../types.js").Queue} Queue
 * @typedef {import("../types.js").StreamInfo} StreamInfo
 */

const READERS_SHOWN_MAX = 200;

/** @type {Map<string, string>} By node id. The status of the cluster is read only for an id that is new. */
const nodeNames = new Map();

/**
 * @param {View} view
 * @param {Queue} queue
 * @returns {Promise<Child[]>}
 */
export async function streamTab(view, queue) {
  const { name, settings } = queue;
  if (queue.partial) {
    const problem = alert("warning", "The stream's shard does not answer, so its offsets and readers are unknown.");
    return [problem, settingsSection(view, queue, "stream")];
  }
  /** @type {[StreamInfo, import("./queues.js").Summary, Child, Child]} */
  const [info, health, chart, bindings] = await Promise.all([
    get(view, ["queues", name, "stream"]),
    get(view, ["queues", name, "summary"]),
    charts(view, ["queues", name, "history"], null),
    bindingsSection(view, name),
  ]);
  return [
    h(
      "div",
      { id: "explanation" },
      health.findings.map((finding) => findingAlert(view, finding)),
    ),
    tiles([
      ["Messages", link(view, number(info.messages), ["queues", name, "messages"])],
      ["Size", bytes(info.bytes), settings.max_bytes ? `of ${bytes(Number(settings.max_bytes))}` : "no size limit"],
      [
        "Oldest",
        age(info.oldest_at_ms),
        settings.max_age_ms ? `kept for ${duration(Number(settings.max_age_ms))}` : "no age limit",
      ],
      ["Newest", age(info.newest_at_ms)],
      ["First offset", info.first_offset],
      ["Next offset", info.next_offset],
      ["In/s", rate(health.in_per_second, health.partial)],
    ]),
    await readersSection(view, info),
    info.named_readers.length > 0 && namedReadersSection(view, name, info.named_readers),
    chart,
    bindings,
    settingsSection(view, queue, health.queue_type),
  ];
}

/**
 * @param {View} view
 * @param {StreamInfo} info
 * @returns {Promise<HTMLElement>}
 */
async function readersSection(view, { readers, lacks_readers }) {
  const slowest = [...readers].sort((one, other) => other.lag - one.lag).slice(0, READERS_SHOWN_MAX);
  await loadNodeNames(view, slowest);
  const ifEmpty = lacks_readers ? "No reader is known." : "The stream has no readers.";
  return section(
    slowest.length < readers.length ? `Readers (${slowest.length} of ${number(readers.length)})` : "Readers",
    lacks_readers && alert("warning", "The list may be incomplete: a node does not answer, or has too many readers."),
    table(slowest, (reader) => String(slowest.indexOf(reader)), ifEmpty, [
      ["Name", ({ name }) => name || "–", "text"],
      ["Node", ({ node_id }) => nodeNames.get(node_id) ?? node_id],
      ["Next offset", ({ offset }) => offset, "number"],
      ["Lag", ({ lag }) => number(lag), "number"],
    ]),
    slowest.length > 0 && note("The lag counts the messages that the node has not sent yet, whatever the filter."),
  );
}

/**
 * @param {View} view
 * @param {StreamInfo["readers"]} readers
 * @returns {Promise<void>}
 */
async function loadNodeNames(view, readers) {
  if (readers.every(({ node_id }) => nodeNames.has(node_id))) return;
  /** @type {import("../types.js").Cluster | null} */
  const cluster = await get(view, ["cluster"]).catch(() => null);
  for (const { node_id } of readers) nodeNames.set(node_id, node_id);
  for (const { node_id, name } of cluster?.nodes.flatMap((node) => node.members ?? []) ?? []) {
    nodeNames.set(node_id, name || node_id);
  }
}

/**
 * @param {View} view
 * @param {string} name
 */
export function trim(view, name) {
  ask(view, {
    title: `Trim ${name}?`,
    text:
      "This removes the messages before an offset, a time or an age; next removes all. It cannot be undone. " +
      "Readers that are further behind miss them.",
    fields: [{ name: "before", label: "Remove before", hint: "1200, 2026-12-24 18:00, 7d or next", required: true }],
    submit: "Trim",
    isDestructive: true,
    run: async (values) => {
      const before = await read(view, values, "before", parsePlace);
      /** @type {{ trimmed: number }} */
      const { trimmed } = await request(view, "POST", ["queues", name, "trim"], {}, { before });
      return [`Removed ${count(trimmed, "message")}.`];
    },
  });
}

/**
 * @param {View} view
 * @param {string} stream
 * @param {StreamInfo["named_readers"]} readers
 * @returns {HTMLElement}
 */
function namedReadersSection(view, stream, readers) {
  const slowest = [...readers].sort((one, other) => other.lag - one.lag).slice(0, READERS_SHOWN_MAX);
  const title = "Stored offsets";
  return section(
    slowest.length < readers.length ? `${title} (${slowest.length} of ${number(readers.length)})` : title,
    table(slowest, ({ name }) => name, "", [
      ["Reader", ({ name }) => name, "text"],
      ["State", (reader) => (reader.is_active ? "active" : "away") + (reader.is_overtaken ? ", overtaken" : "")],
      ["Offset", ({ offset }) => offset, "number"],
      ["Lag", ({ lag }) => number(lag), "number"],
      ["Unchanged for", ({ stored_at_ms }) => age(stored_at_ms), "number"],
      ["Owner", ({ owner }) => owner ?? "", "text"],
      [
        "",
        ({ name, is_active }) => [
          button("Reset", () => resetReader(view, stream, name)),
          !is_active && button("Delete", () => deleteReader(view, stream, name), "danger"),
        ],
        "actions",
      ],
    ]),
  );
}

/**
 * @param {View} view
 * @param {string} stream
 * @param {string} reader
 */
function resetReader(view, stream, reader) {
  ask(view, {
    title: `Reset reader ${reader}?`,
    text: "The reader continues at an offset, a time or an age, also if it is active. It repeats or skips the messages in between.",
    fields: [{ name: "to", label: "Continue at", hint: "1200, 2026-12-24 18:00, 7d, first or next", required: true }],
    submit: "Reset",
    isDestructive: true,
    run: async (values) => {
      const to = await read(view, values, "to", parsePlace);
      /** @type {{ offset: number }} */
      const { offset } = await request(view, "POST", ["queues", stream, "readers", reader, "reset"], {}, { to });
      return [`Reader ${reader} continues at offset ${offset}.`];
    },
  });
}

/**
 * @param {View} view
 * @param {string} stream
 * @param {string} reader
 */
function deleteReader(view, stream, reader) {
  ask(view, {
    title: `Delete the offset of reader ${reader}?`,
    text: "The next reader with this name begins where its client says.",
    submit: "Delete",
    isDestructive: true,
    run: async () => {
      await request(view, "DELETE", ["queues", stream, "readers", reader]);
      return [`Deleted the offset of reader ${reader}.`];
    },
  });
}

/**
 * @param {string} text
 * @param {View} view
 * @returns {Promise<string>} A place in a stream, as the API takes it.
 */
async function parsePlace(text, view) {
  return /^(\d+|first|last|next)$/i.test(text) ? text : new Date(await parseTime(text, view)).toISOString();
}
