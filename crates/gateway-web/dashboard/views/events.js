// Elections, alarms, changes of members and closed connections, as all nodes have seen them.

import { errorText, sentence } from "../actions.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { time } from "../format.js";
import { alert, badge, filters, link, note, pager, section } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {{ at_ms: number, node_name: string, kind: string, message: string }} ClusterEvent
 * @typedef {{ events: ClusterEvent[], failed: { address: string, error: string }[] }} Events
 */

/** @type {Record<string, string>} By kind. */
const TONES = {
  election: "info",
  alarm: "danger",
  member: "delayed",
  move: "info",
  "connection-closed": "warning",
  "connection-ended": "",
};
const SHOWN_MAX = 250;
const PAGE_SIZE = 20;
const RECENT_MAX = 5;

/**
 * @param {View} view
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function eventsView(view) {
  const [kind, from] = [view.params.get("kind"), Number(view.params.get("from")) || 0];
  /** @type {Events} */
  const { events, failed } = await get(view, ["events"], { kind, limit: SHOWN_MAX });
  return [
    h("h1", {}, "Events"),
    ...failed.map(({ address, error }) => alert("warning", `The events of ${address} are missing. ${sentence(error)}`)),
    h(
      "section",
      {},
      filters(view, [{ name: "kind", label: "Kind", options: ["", ...Object.keys(TONES)], value: kind }], null),
      timeline(events.slice(from, from + PAGE_SIZE)),
    ),
    pager(view, { from, size: PAGE_SIZE, total: events.length }, "event"),
    note(`The newest ${SHOWN_MAX} are listed. A node forgets its events when it restarts.`),
  ];
}

/**
 * @param {View} view
 * @returns {Promise<HTMLElement>} For the overview, which works without it.
 */
export async function recentEvents(view) {
  /** @type {Events | string} */
  const answer = await get(view, ["events"], { kind: "election,alarm,member,move", limit: RECENT_MAX }).catch(
    errorText,
  );
  return section(
    "Recent events",
    typeof answer === "string" ? note(answer) : timeline(answer.events),
    link(view, "All events", ["events"]),
  );
}

/**
 * @param {ClusterEvent[]} events
 * @returns {HTMLElement}
 */
function timeline(events) {
  const items = events.map(({ at_ms, node_name, kind, message }) =>
    h(
      "li",
      { class: TONES[kind] },
      h("p", {}, badge(kind, ""), " ", sentence(message)),
      note(`${time(at_ms)}, seen by ${node_name}`),
    ),
  );
  return items.length ? h("ol", { class: "timeline" }, items) : note("There are no such events.");
}
