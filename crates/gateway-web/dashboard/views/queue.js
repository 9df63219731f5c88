// One queue: its actions, its tabs, and the summary with depth, consumers and settings.

import { ask, perform, sentence } from "../actions.js";
import { get, ifAllowed, request } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { age, bytes, count, number } from "../format.js";
import { url } from "../route.js";
import { alert, badge, button, link, section, table, tabs, tiles } from "../widgets.js";
import { deadLettersTab } from "./dead-letters.js";
import { messageTab } from "./message.js";
import { browse, messagesTab, publish } from "./messages.js";
import { settingsSection } from "./settings.js";

/**
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("../types.js").Consumer} Consumer
 * @typedef {import("../types.js").Message} Message
 * @typedef {import("../types.js").Queue} Queue
 */

const LEASES_READ_MAX = 500;
const LEASES_SHOWN_MAX = 5;
const CONSUMERS_SHOWN_MAX = 200;

/**
 * @param {string} name
 * @param {string} [tab]
 * @param {string} [messageId]
 * @returns {Promise<Child[]>}
 */
export async function queueView(name, tab = "", messageId = "") {
  /** @type {Queue} */
  const queue = await get(["queues", name]);
  const content = { messages: messageId ? messageTab : messagesTab, "dead-letters": deadLettersTab }[tab] ?? summaryTab;
  const deadLetters = queue.counts.dead ? `Dead letters (${number(queue.counts.dead)})` : "Dead letters";
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, name, " ", queue.paused && badge("paused", "warning")),
      button("Publish", () => publish(name)),
      button(queue.paused ? "Resume" : "Pause", () => setPaused(name, !queue.paused)),
      button("Purge", () => purge(queue), "danger"),
      button("Delete queue", () => remove(queue), "danger"),
    ),
    tabs("Queue", [
      ["Summary", url(["queues", name]), content === summaryTab],
      ["Messages", url(["queues", name, "messages"]), tab === "messages"],
      [deadLetters, url(["queues", name, "dead-letters"]), tab === "dead-letters"],
    ]),
    ...(await content(queue, messageId)),
  ];
}

/**
 * @param {Queue} queue
 * @returns {Promise<Child[]>}
 */
async function summaryTab(queue) {
  const { name, counts } = queue;
  /** @type {[{ obstacles: { kind: string, message: string }[] }, { consumers: Consumer[] }, { messages: Message[] } | null]} */
  const [{ obstacles }, { consumers }, leased] = await Promise.all([
    get(["queues", name, "explain"]),
    get(["queues", name, "consumers"]),
    counts.leased ? ifAllowed(browse(name, { state: "leased" }, LEASES_READ_MAX)) : null,
  ]);
  const oldest = [queue.oldest_ready_published_at_ms, queue.oldest_leased_published_at_ms].filter((at) => at !== null);
  const explanation = obstacles.map(({ kind, message }) =>
    alert(["empty", "delayed", "all-leased"].includes(kind) ? "info" : "warning", sentence(message)),
  );
  /** @type {(state: "ready" | "delayed" | "leased" | "dead") => HTMLElement} */
  const inState = (state) => link(number(counts[state]), ["queues", name, "messages"], { state });
  const shown = consumers.slice(0, CONSUMERS_SHOWN_MAX);
  return [
    h("div", { id: "explanation" }, explanation.length ? explanation : alert("good", "Nothing blocks delivery.")),
    tiles([
      ["Ready", inState("ready")],
      ["Delayed", inState("delayed")],
      ["Leased", inState("leased")],
      ["Dead", inState("dead")],
      ["Oldest", age(oldest.length ? Math.min(...oldest) : null)],
      ["Size", bytes(counts.bytes)],
    ]),
    charts(`queue ${queue.id}`, counts),
    section(
      shown.length < counts.consumers ? `Consumers (${shown.length} of ${number(counts.consumers)})` : "Consumers",
      table(shown, (consumer) => `${consumer.session}/${consumer.consumer}`, "The queue has no consumers.", [
        ["Name", (consumer) => consumer.name || `session ${consumer.session}`, "text"],
        ["Prefetch", (consumer) => number(consumer.credit), "number"],
        ["Leased", (consumer) => number(consumer.in_flight), "number"],
        [
          "Messages that it holds, and for how long",
          (consumer) => held(name, consumer, leased?.messages ?? []),
          "text",
        ],
      ]),
    ),
    settingsSection(queue),
  ];
}

/**
 * @param {string} queue
 * @param {Consumer} consumer
 * @param {Message[]} leased
 * @returns {Child[]}
 */
function held(queue, { session, consumer, in_flight }, leased) {
  const own = leased.filter(({ lease }) => lease?.session === session && lease.consumer === consumer);
  const links = own
    .slice(0, LEASES_SHOWN_MAX)
    .map(({ message_id, lease }) =>
      h("span", {}, link(message_id, ["queues", queue, "messages", message_id]), ` (${age(lease?.since_ms ?? null)}) `),
    );
  return [...links, links.length > 0 && in_flight > links.length && `and ${number(in_flight - links.length)} more`];
}

/**
 * @param {string} name
 * @param {boolean} isPaused
 */
function setPaused(name, isPaused) {
  perform(async () => {
    await request("POST", ["queues", name, isPaused ? "pause" : "resume"]);
    return [isPaused ? "The queue is paused. It accepts messages and delivers none." : "The queue delivers again."];
  });
}

/** @param {Queue} queue */
function purge({ name, counts }) {
  const choices = new Map([
    [`Ready and delayed: ${count(counts.ready + counts.delayed, "message")}`, ["ready", "delayed"]],
    [`Dead: ${count(counts.dead, "message")}`, ["dead"]],
    [`All of these: ${count(counts.ready + counts.delayed + counts.dead, "message")}`, ["ready", "delayed", "dead"]],
  ]);
  ask({
    title: `Purge ${name}?`,
    text: "This cannot be undone. Messages that arrive before you confirm are deleted too. Leased messages stay.",
    fields: [{ name: "choice", label: "Delete", options: [...choices.keys()] }],
    submit: "Purge",
    isDestructive: true,
    run: async ({ choice }) => {
      /** @type {{ purged: number }} */
      const { purged } = await request("POST", ["queues", name, "purge"], {}, { states: choices.get(choice) });
      return [`Purged ${count(purged, "message")}.`];
    },
  });
}

/** @param {Queue} queue */
function remove({ name, counts }) {
  const messages = counts.ready + counts.delayed + counts.leased + counts.dead;
  ask({
    title: `Delete ${name}?`,
    text: `This deletes ${count(messages, "message")} and cancels ${count(counts.consumers, "consumer")}. It cannot be undone.`,
    submit: "Delete queue",
    isDestructive: true,
    run: async () => {
      /** @type {{ deleted: number }} */
      const { deleted } = await request("DELETE", ["queues", name], { if_empty: messages === 0 });
      location.assign(url(["queues"]));
      return [`Deleted the queue with ${count(deleted, "message")}.`];
    },
  });
}
