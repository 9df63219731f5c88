// The dead letters of a queue, grouped by their last error, with redrive and undo.

import { ask, perform, sentence } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { age, count, number, shortened } from "../format.js";
import { vhost } from "../route.js";
import { button, link, note, table } from "../widgets.js";
import { browse } from "./messages.js";

/**
 * @typedef {import("../types.js").Message} Message
 * @typedef {{ error: string, reason: string, ids: string[], latestMs: number }} Group
 */

/** Of the dead set, and of the dead letters from other queues. Together they fit one redrive by id. */
const READ_MAX = 2_000;
const PROBE_SIZE = 100;
const GROUPS_SHOWN_MAX = 100;
const EXAMPLES_MAX = 3;

/**
 * @param {import("../types.js").Queue} queue
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function deadLettersTab({ name, counts, settings }) {
  const [dead, arrived] = await Promise.all([
    counts.dead ? browse(name, { state: "dead" }, READ_MAX) : { messages: [], next: null },
    fromOtherQueues(name),
  ]);
  const messages = [...dead.messages, ...arrived.messages];
  const total = counts.dead + arrived.messages.length;
  const groups = grouped(messages);
  const [toQueue, toExchange] = [settings.dead_letter_queue, settings.dead_letter_exchange];
  /** @param {Group} group */
  const examples = ({ ids }) =>
    ids.slice(0, EXAMPLES_MAX).flatMap((id) => [link(id, ["queues", name, "messages", id]), " "]);
  return [
    h(
      "section",
      {},
      h(
        "div",
        { class: "row" },
        h("h2", {}, "Dead letters by last error"),
        total > 0 && button("Redrive all", () => redrive(name, total)),
      ),
      typeof toQueue === "string" &&
        h("p", {}, "This queue sends its dead letters to ", link(toQueue, ["queues", toQueue, "dead-letters"]), "."),
      typeof toExchange === "string" &&
        h(
          "p",
          {},
          "This queue sends its dead letters to the exchange ",
          link(toExchange, ["routing"], { exchange: toExchange }),
          ".",
        ),
      table(
        groups.slice(0, GROUPS_SHOWN_MAX),
        (group) => `${group.reason}/${group.error}`,
        "The queue holds no dead letters.",
        [
          ["Last error", ({ error }) => (error ? h("code", {}, shortened(error, 300)) : "none was reported"), "text"],
          ["Reason", ({ reason }) => reason],
          ["Messages", ({ ids }) => number(ids.length), "number"],
          ["Latest", ({ latestMs }) => `${age(latestMs)} ago`, "number"],
          ["Examples", examples],
          ["", ({ ids }) => button("Redrive", () => redrive(name, ids.length, ids))],
        ],
      ),
      Boolean(dead.next || arrived.next) &&
        note(`The groups cover the first ${count(messages.length, "dead letter")}.`),
      groups.length > GROUPS_SHOWN_MAX &&
        note(`The largest ${GROUPS_SHOWN_MAX} of ${count(groups.length, "group")} are shown.`),
    ),
  ];
}

/**
 * @param {string} queue
 * @param {number} max
 * @param {string[]} [ids] All dead letters if not given.
 */
export function redrive(queue, max, ids = []) {
  const inVhost = { vhost: vhost() };
  ask({
    title: `Redrive ${count(max, "message")}?`,
    text: "They become ready again. You can undo this for those that have not been delivered yet.",
    fields: [{ name: "to", label: "To queue", hint: "the queue that each came from" }],
    submit: "Redrive",
    run: async ({ to }) => {
      const body = { filter: { message_ids: ids }, max, to: to.trim() || null };
      /**
       * @type {{ redriven: number, refused: number, refusals: { message: string }[], redrive: number, queues: string[],
       *   stopped: { detail: string } | null }}
       */
      const done = await request("POST", ["queues", queue, "redrive"], inVhost, body);
      const undo = async () => {
        let undone = 0;
        for (const target of done.queues) {
          /** @type {{ undone: number }} */
          const answer = await request("POST", ["queues", target, "undo-redrive"], inVhost, { redrive: done.redrive });
          undone += answer.undone;
        }
        return [`Undid the redrive for ${number(undone)} of ${count(done.redriven, "message")}.`];
      };
      return [
        `Redrove ${count(done.redriven, "message")}. `,
        done.refused > 0 && `${number(done.refused)} were refused. ${sentence(done.refusals[0].message)} `,
        done.stopped && `The redrive stopped early. ${sentence(done.stopped.detail)} `,
        done.redriven > 0 && button("Undo", () => perform(undo)),
      ];
    },
  });
}

/**
 * A dead-letter queue holds them as ready messages. Only a queue with one near its head is read further.
 * @param {string} queue
 * @returns {Promise<{ messages: Message[], next: number | null }>}
 */
async function fromOtherQueues(queue) {
  const head = await browse(queue, { state: "ready" }, PROBE_SIZE);
  if (!head.messages.some((message) => message.dead_letter)) return { messages: [], next: null };
  const { messages, next } = await browse(queue, { state: "ready" }, READ_MAX);
  return { messages: messages.filter((message) => message.dead_letter), next };
}

/**
 * @param {Message[]} messages
 * @returns {Group[]} Largest first.
 */
function grouped(messages) {
  /** @type {Map<string, Group>} */
  const groups = new Map();
  for (const { message_id, last_error, dead, dead_letter } of messages) {
    const [error, reason] = [last_error ?? dead_letter?.last_error ?? "", (dead ?? dead_letter)?.reason ?? ""];
    const group = groups.get(`${reason}/${error}`) ?? { error, reason, ids: [], latestMs: 0 };
    group.ids.push(message_id);
    group.latestMs = Math.max(group.latestMs, dead?.since_ms ?? dead_letter?.at_ms ?? 0);
    groups.set(`${reason}/${error}`, group);
  }
  return [...groups.values()].sort((one, other) => other.ids.length - one.ids.length);
}
