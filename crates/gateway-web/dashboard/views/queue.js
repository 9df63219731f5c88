// One queue: its actions, its tabs, and the summary with depth, consumers and settings.

import { ask, perform, sentence } from "../actions.js";
import { get, request } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { bytes, count, marked, number, rate } from "../format.js";
import { alert, badge, button, link, partialAlert, tabs, tiles } from "../widgets.js";
import { bindingsSection } from "./bindings.js";
import { consumersSection } from "./consumers.js";
import { deadLettersTab } from "./dead-letters.js";
import { findingAlert } from "./findings.js";
import { messageTab } from "./message.js";
import { messagesTab } from "./messages.js";
import { publishToQueue } from "./publish.js";
import { oldest, queueBadges, timeToDrain } from "./queues.js";
import { editSettings, settingsSection } from "./settings.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("./queues.js").Summary} Health
 * @typedef {import("../types.js").Queue} Queue
 */

/** The title and the setting of each limit, by the kind of its obstacle. */
const DELIVERY_LIMITS = new Map([
  ["rate-limit", ["Rate limit", "rate_limit"]],
  ["group-rate-limit", ["Rate per group", "group_rate_limit"]],
  ["max-leased", ["Max leased", "max_leased"]],
]);

/**
 * @param {View} view
 * @param {string} name
 * @param {string} [tab]
 * @param {string} [messageId]
 * @returns {Promise<Child[]>}
 */
export async function queueView(view, name, tab = "", messageId = "") {
  /** @type {Queue} */
  const queue = await get(view, ["queues", name]);
  const content = { messages: messageId ? messageTab : messagesTab, "dead-letters": deadLettersTab }[tab] ?? summaryTab;
  const deadLetters =
    queue.counts.dead && !queue.partial ? `Dead letters (${number(queue.counts.dead)})` : "Dead letters";
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, name, " ", ...queueBadges(queue)),
      queue.settings.placement && badge(`placement ${queue.settings.placement}`, "info"),
      button("Publish", () => publishToQueue(view, name)),
      button(queue.paused ? "Resume" : "Pause", () => setPaused(view, name, !queue.paused)),
      button("Purge", () => purge(view, queue), "danger"),
      button("Delete queue", () => remove(view, queue), "danger"),
    ),
    tabs("Queue", [
      ["Summary", view.url(["queues", name]), content === summaryTab],
      ["Messages", view.url(["queues", name, "messages"]), tab === "messages"],
      [deadLetters, view.url(["queues", name, "dead-letters"]), tab === "dead-letters"],
    ]),
    ...(await content(view, queue, messageId)),
  ];
}

/**
 * @param {View} view
 * @param {Queue} queue
 * @returns {Promise<Child[]>}
 */
async function summaryTab(view, queue) {
  const { name } = queue;
  /** @type {[{ obstacles: { kind: string, message: string }[] }, Health, ...Child[]]} */
  const [{ obstacles }, health, ...sections] = await Promise.all([
    get(view, ["queues", name, "explain"]),
    get(view, ["queues", name, "summary"]),
    charts(view, ["queues", name, "history"], queue.partial ? undefined : queue.counts),
    consumersSection(view, queue),
    bindingsSection(view, name),
  ]);
  // The findings and these counts come from one node, so they agree also while a partition does not answer.
  const { counts, partial } = health;
  const changeLimit = () => button("Change the limit", () => editSettings(view, queue));
  /** @type {Record<string, Child>} In place of the links to this page. */
  const actions = { full: changeLimit(), dropping: changeLimit(), "stuck-consumer": null };
  // A finding replaces the obstacle of its kind, and a dead-letter queue needs no consumer.
  const covered = health.findings.map(({ kind }) => (kind === "dead-letters" && !counts.leased ? "no-consumer" : kind));
  const explanation = [
    ...(partial ? [partialAlert(partial)] : []),
    ...health.findings.map((finding) => findingAlert(view, finding, actions[finding.kind])),
    ...obstacles
      .filter(({ kind }) => !covered.includes(kind))
      .map(({ kind, message }) => {
        if (DELIVERY_LIMITS.has(kind)) return alert("info", sentence(message), " ", changeLimit());
        return alert(["empty", "delayed", "all-leased"].includes(kind) ? "info" : "warning", sentence(message));
      }),
  ];
  /** @type {(state: "ready" | "delayed" | "leased" | "dead") => HTMLElement} */
  const inState = (state) => link(view, marked(counts[state], partial), ["queues", name, "messages"], { state });
  return [
    h("div", { id: "explanation" }, explanation.length ? explanation : alert("good", "Nothing blocks delivery.")),
    tiles([
      ["Ready", inState("ready")],
      ["Delayed", inState("delayed")],
      ["Leased", inState("leased")],
      ["Dead", inState("dead")],
      [
        "In/s",
        rate(health.in_per_second, partial),
        link(view, "Busiest connections", ["connections"], { search: view.vhost, sort: "-in" }),
      ],
      ["Oldest", oldest(health)],
      ["Time to drain", timeToDrain(health)],
      ["Size", marked(counts.bytes, partial, bytes)],
      ...limitTiles(queue),
    ]),
    ...sections,
    settingsSection(view, queue, health.queue_type),
  ];
}

/**
 * @param {Queue} queue
 * @returns {[string, Child][]} The delivery limits that are in force.
 */
function limitTiles({ settings }) {
  const inForce = [...DELIVERY_LIMITS.values()].filter(([, setting]) => settings[setting]);
  return inForce.map(([title, setting]) => [title, String(settings[setting])]);
}

/**
 * @param {View} view
 * @param {string} name
 * @param {boolean} isPaused
 */
function setPaused(view, name, isPaused) {
  perform(view, async () => {
    await request(view, "POST", ["queues", name, isPaused ? "pause" : "resume"]);
    return [isPaused ? "The queue is paused. It accepts messages and delivers none." : "The queue delivers again."];
  });
}

/**
 * @param {View} view
 * @param {Queue} queue
 */
function purge(view, { name, counts, partial }) {
  const choices = new Map([
    [`Ready and delayed: ${messages(counts.ready + counts.delayed, partial)}`, ["ready", "delayed"]],
    [`Dead: ${messages(counts.dead, partial)}`, ["dead"]],
    [`All of these: ${messages(counts.ready + counts.delayed + counts.dead, partial)}`, ["ready", "delayed", "dead"]],
  ]);
  ask(view, {
    title: `Purge ${name}?`,
    text: "This cannot be undone. Messages that arrive before you confirm are deleted too. Leased messages stay.",
    fields: [{ name: "choice", label: "Delete", options: [...choices.keys()] }],
    submit: "Purge",
    isDestructive: true,
    run: async ({ choice }) => {
      /** @type {{ purged: number }} */
      const { purged } = await request(view, "POST", ["queues", name, "purge"], {}, { states: choices.get(choice) });
      return [`Purged ${count(purged, "message")}.`];
    },
  });
}

/**
 * @param {View} view
 * @param {Queue} queue
 */
function remove(view, { name, counts, settings, partial }) {
  const stored = counts.ready + counts.delayed + counts.leased + counts.dead;
  ask(view, {
    title: `Delete ${name}?`,
    text: `This deletes ${messages(stored, partial)} and cancels ${count(counts.consumers, "consumer")}. It cannot be undone.`,
    submit: "Delete queue",
    isDestructive: true,
    run: async () => {
      // A placed queue cannot be checked and deleted in one step.
      const if_empty = stored === 0 && !settings.placement;
      /** @type {{ deleted: number, partial?: import("../types.js").Partial }} */
      const done = await request(view, "DELETE", ["queues", name], { if_empty });
      if (view.isCurrent()) location.assign(view.url(["queues"]));
      return [`Deleted the queue with ${messages(done.deleted, done.partial)}.`];
    },
  });
}

/**
 * @param {number} value
 * @param {import("../types.js").Partial | undefined} partial
 * @returns {string}
 */
function messages(value, partial) {
  return partial ? "an unknown number of messages" : count(value, "message");
}
