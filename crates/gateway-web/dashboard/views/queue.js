// One queue: its actions, its tabs, and the summary with depth, consumers and settings.

import { ask, perform, sentence, sideEffects } from "../actions.js";
import { get, request } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { bytes, count, marked, number, rate } from "../format.js";
import { alert, badge, button, link, partialAlert, tabs, tiles } from "../widgets.js";
import { bindingsSection } from "./bindings.js";
import { consumersSection } from "./consumers.js";
import { deadLettersTab } from "./dead-letters.js";
import { findingAlert } from "./findings.js";
import { keptTab } from "./kept.js";
import { messageTab } from "./message.js";
import { messagesTab } from "./messages.js";
import { sourceText } from "./policies.js";
import { publishToQueue } from "./publish.js";
import { isStream, oldest, queueBadges, timeToDrain } from "./queues.js";
import { replayProgress } from "./replay.js";
import { editSettings, settingsSection } from "./settings.js";
import { streamTab, trim } from "./stream.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("./queues.js").Summary} Health
 * @typedef {import("../types.js").Queue} Queue
 * @typedef {[segment: string, title: string, content: (view: View, queue: Queue) => Promise<Child[]>]} Tab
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
  const all = tabsOf(queue);
  const [current, , ofTab] = all.find(([segment]) => segment === tab) ?? all[0];
  const content = current === "messages" && messageId ? messageTab : ofTab;
  const body = await content(view, queue, messageId);
  const actions = isStream(queue)
    ? [button("Trim", () => trim(view, name), "danger")]
    : [
        button(queue.paused ? "Resume" : "Pause", () => setPaused(view, name, !queue.paused)),
        button("Purge", () => purge(view, queue), "danger"),
      ];
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, name, " ", isStream(queue) && badge("stream", "info"), ...queueBadges(queue)),
      queue.settings.placement && badge(`placement ${queue.settings.placement}`, "info"),
      button("Publish", () => publishToQueue(view, name)),
      actions,
      button(isStream(queue) ? "Delete stream" : "Delete queue", () => remove(view, queue), "danger"),
    ),
    replayProgress(view, name),
    tabs(
      "Queue",
      all.map(([segment, title]) => [title, view.url(["queues", name, segment].filter(Boolean)), segment === current]),
    ),
    ...body,
  ];
}

/**
 * @param {Queue} queue
 * @returns {Tab[]}
 */
function tabsOf(queue) {
  if (isStream(queue)) {
    return [
      ["", "Summary", streamTab],
      ["messages", "Messages", keptTab],
    ];
  }
  const { counts, partial, settings } = queue;
  /** @type {Tab[]} */
  const history = settings.keep_acked_ms ? [["acked", "Acked", keptTab]] : [];
  return [
    ["", "Summary", summaryTab],
    ["messages", "Messages", messagesTab],
    [
      "dead-letters",
      counts.dead && !partial ? `Dead letters (${number(counts.dead)})` : "Dead letters",
      deadLettersTab,
    ],
    ...history,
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
  /** @type {(setting: string | undefined) => HTMLElement} */
  const changeLimit = (setting) => {
    const source = queue.setting_sources[setting ?? ""] ?? "declared";
    return source === "declared"
      ? button("Change the limit", () => editSettings(view, queue, setting))
      : link(view, `Change the limit in ${sourceText(queue, source, setting ?? "")}`, ["policies"]);
  };
  const sizeLimit = nearestSizeLimit(queue);
  /** @type {Record<string, Child>} In place of the links to this page. */
  const actions = { full: changeLimit(sizeLimit), dropping: changeLimit(sizeLimit), "stuck-consumer": null };
  // A finding replaces the obstacle of its kind, and a dead-letter queue needs no consumer.
  const covered = health.findings.map(({ kind }) => (kind === "dead-letters" && !counts.leased ? "no-consumer" : kind));
  const explanation = [
    ...(partial ? [partialAlert(partial)] : []),
    ...health.findings.map((finding) => findingAlert(view, finding, actions[finding.kind])),
    ...obstacles
      .filter(({ kind }) => !covered.includes(kind))
      .map(({ kind, message }) => {
        const [, setting] = DELIVERY_LIMITS.get(kind) ?? [];
        if (setting) return alert("info", sentence(message), " ", changeLimit(setting));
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
 * @returns {string | undefined} The setting whose limit is used most. A finding does not name it.
 */
function nearestSizeLimit({ counts, settings }) {
  const length = counts.ready + counts.delayed + counts.leased;
  /** @type {[setting: string, limit: unknown, used: number][]} The bytes of the ready messages are an estimate. */
  const limits = [
    ["max_length", settings.max_length || null, length],
    ["max_bytes", settings.max_bytes || null, counts.bytes],
    ["max_ready", settings.max_ready, counts.ready],
    ["max_ready_bytes", settings.max_ready_bytes, (counts.bytes * counts.ready) / (length || 1)],
  ];
  const shares = limits.flatMap(([name, limit, used]) =>
    typeof limit === "number" ? { name, share: limit ? used / limit : 1 } : [],
  );
  return shares.sort((one, other) => other.share - one.share)[0]?.name;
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
function purge(view, { name, counts, partial, settings }) {
  const choices = new Map([
    [`Ready and delayed: ${messages(counts.ready + counts.delayed, partial)}`, ["ready", "delayed"]],
    [`Dead: ${messages(counts.dead, partial)}`, ["dead"]],
    [`All of these: ${messages(counts.ready + counts.delayed + counts.dead, partial)}`, ["ready", "delayed", "dead"]],
  ]);
  const history = settings.keep_acked_ms ? " So does the history." : "";
  ask(view, {
    title: `Purge ${name}?`,
    text: `This cannot be undone. Messages that arrive before you confirm are deleted too. Leased messages stay.${history}`,
    fields: [{ name: "choice", label: "Delete", options: [...choices.keys()] }],
    submit: "Purge",
    isDestructive: true,
    run: async ({ choice }) => {
      /** @type {{ purged: number } & import("../actions.js").Changed} */
      const done = await request(view, "POST", ["queues", name, "purge"], {}, { states: choices.get(choice) });
      return [`Purged ${count(done.purged, "message")}.`, sideEffects(done)];
    },
  });
}

/**
 * @param {View} view
 * @param {Queue} queue
 */
function remove(view, queue) {
  const { name, counts, settings, partial } = queue;
  const kind = isStream(queue) ? "stream" : "queue";
  const history = settings.keep_acked_ms ? " with the history of acked ones," : "";
  const clients = isStream(queue) ? "ends its readers" : `cancels ${count(counts.consumers, "consumer")}`;
  const stored = counts.ready + counts.delayed + counts.leased + counts.dead;
  ask(view, {
    title: `Delete ${name}?`,
    text: `This deletes ${messages(stored, partial)}${history} and ${clients}. It cannot be undone.`,
    submit: `Delete ${kind}`,
    isDestructive: true,
    run: async () => {
      // A placed queue cannot be checked and deleted in one step.
      const if_empty = stored === 0 && !settings.placement;
      /** @type {{ deleted: number, partial?: import("../types.js").Partial }} */
      const done = await request(view, "DELETE", ["queues", name], { if_empty });
      if (view.isCurrent()) location.assign(view.url(["queues"]));
      return [`Deleted the ${kind} with ${messages(done.deleted, done.partial)}.`];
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
