// The history of a message as a timeline.

import { get } from "../api.js";
import { h } from "../dom.js";
import { duration, time } from "../format.js";
import { alert, errorBlock, filters, link, note, section } from "../widgets.js";
import { bodySection } from "./message.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Trace} Trace
 * @typedef {import("../types.js").TraceEvent} TraceEvent
 */

/** @type {Record<string, [title: string, tone: string]>} By the `change` of an event. */
const CHANGES = {
  published: ["Published", "info"],
  unroutable: ["Dropped as unroutable", "danger"],
  arrived: ["Arrived", "info"],
  duplicate: ["Duplicate publish ignored", ""],
  due: ["Became ready", "info"],
  leased: ["Delivered", "leased"],
  extended: ["Lease extended", "leased"],
  nacked: ["Nacked", "danger"],
  "lease-expired": ["Lease expired", "danger"],
  "connection-broke": ["Consumer's connection broke", "danger"],
  released: ["Released", ""],
  "session-ended": ["Consumer's session ended", ""],
  rescheduled: ["Rescheduled", "delayed"],
  died: ["Moved to the dead set", "dead"],
  "dead-lettered": ["Dead-lettered", "dead"],
  redriven: ["Redriven", "info"],
  "redrive-undone": ["Redrive undone", "dead"],
  acked: ["Acked", "good"],
  expired: ["Expired", "danger"],
  dropped: ["Dropped", "danger"],
  deleted: ["Deleted", "danger"],
  moved: ["Moved", "info"],
  replaced: ["Replaced", ""],
  cancel: ["Published as a cancel", ""],
};
const EVENTS_SHOWN_MAX = 2_000;
/** A lease without a timeout is granted for ten years. */
const YEAR_MS = 365 * 86_400_000;
/** A result is reused for this many times the duration of its search. */
const REUSE_FACTOR = 10;
const HELP = "Paste a message id, a dedup id, an AMQP message_id or correlation_id, or a header's value or name=value.";
const LIMITS = "AMQP ids and headers are found while the message is in a queue or in the recent log.";

/** @type {{ key: string, trace: Trace, untilMs: number } | undefined} */
let last;

/**
 * @param {View} view
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function traceView(view) {
  const id = view.params.get("id")?.trim();
  const form = filters(view, [{ name: "id", label: "Id or header", value: id, required: true }], "Trace");
  const results = id ? timelines(view, id, await find(view, id)) : [note(`${HELP} ${LIMITS}`)];
  return [h("h1", {}, "Trace"), form, h("div", { id: "trace" }, results)];
}

/**
 * A search can read every message, so a slow one is not repeated with each refresh.
 * @param {View} view
 * @param {string} search
 * @returns {Promise<Trace>}
 */
async function find(view, search) {
  const [key, startMs] = [`${view.user} ${view.hash}`, performance.now()];
  if (last?.key === key && startMs < last.untilMs) return last.trace;
  /** @type {Trace} */
  const trace = await get(view, ["trace"], { search });
  last = { key, trace, untilMs: startMs + (performance.now() - startMs) * REUSE_FACTOR };
  return trace;
}

/**
 * @param {View} view
 * @param {string} id
 * @param {Trace} trace
 * @returns {import("../dom.js").Child[]}
 */
function timelines(view, id, { events, gaps, truncated, nodes, kept }) {
  const beginnings = nodes.flatMap((node) => node.begins_at_ms || []);
  const reach = beginnings.length
    ? `The journal reaches back to ${time(Math.min(...beginnings))}.`
    : "The journal is empty.";
  const shown = events.slice(0, EVENTS_SHOWN_MAX);
  const sections = [...new Set(shown.map((event) => event.message_id))].flatMap((messageId) => {
    const own = shown.filter((event) => event.message_id === messageId);
    const copies = kept?.filter((message) => message.message_id === messageId) ?? [];
    const timeline = section(
      `Message ${messageId}`,
      h(
        "ol",
        { class: "timeline" },
        own.map((event, index) => entry(view, event, own[index - 1], copies)),
      ),
    );
    return copies.length ? [timeline, bodySection(view, copies[0], messageId)] : timeline;
  });
  return [
    !events.length &&
      alert("info", `No message with the id or header ${id} was found in this vhost. ${reach} ${LIMITS}`),
    gaps.length > 0 && alert("warning", "The journal has gaps, so events may be missing."),
    truncated && alert("warning", "The search reached a size or time limit, so there may be more."),
    shown.length < events.length && alert("warning", "There are more events than are shown."),
    kept === null && alert("warning", "The queues do not answer, so the bodies of kept messages are not shown."),
    ...sections,
  ];
}

/**
 * @param {View} view
 * @param {TraceEvent} event
 * @param {TraceEvent | undefined} previous
 * @param {import("./messages.js").Message[]} kept Its copies in histories and streams.
 * @returns {HTMLElement}
 */
function entry(view, event, previous, kept) {
  const id = kept.find(({ queue }) => queue === event.queue)?.copy_id ?? event.message_id;
  const [title, tone] = CHANGES[event.change] ?? [event.change, ""];
  const remainingMs = (event.until_ms ?? 0) - event.at_ms;
  const details = [
    time(event.at_ms) + (previous ? ` (+${duration(event.at_ms - previous.at_ms, 2)})` : ""),
    event.attempt && `attempt ${event.attempt}`,
    event.consumer_name && `consumer ${event.consumer_name}`,
    event.exchange && `exchange ${event.exchange}`,
    event.reason && `reason ${event.reason}`,
    event.queues.length && `${event.change === "arrived" ? "from" : "to"} ${event.queues.join(", ")}`,
    remainingMs > 0 && remainingMs < YEAR_MS && `${tone === "leased" ? "lease" : "delay"} ${duration(remainingMs, 2)}`,
  ];
  return h(
    "li",
    { class: tone },
    h(
      "p",
      {},
      h("b", {}, title),
      event.queue && [" in ", link(view, event.queue, ["queues", event.queue, "messages", id])],
    ),
    event.error && errorBlock(event.error),
    h("p", { class: "muted" }, details.filter(Boolean).join(" · ")),
  );
}
