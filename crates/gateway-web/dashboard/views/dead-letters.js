// The dead letters of a queue, grouped by origin, reason and error, with redrive and undo.

import { ask, errorText, perform, sentence } from "../actions.js";
import { get, isUnknown, request } from "../api.js";
import { h } from "../dom.js";
import { age, count, number, shortened } from "../format.js";
import { button, errorBlock, filters, link, note, skippedAlerts, table } from "../widgets.js";
import { copyIds, deleteButton } from "./messages.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {{ origin_queue: string, reason: string, error_pattern: string, common_error: string | null, count: number,
 *   latest_at_ms: number, examples: string[] }} Group
 * @typedef {{ detail: string, may_have_applied: boolean }} Problem
 * @typedef {{ refused: number, refusals: { message: string }[], stopped: Problem | null }} Report
 * @typedef {Report & { redriven: number, redrive: number, queues: string[] }} Redriven
 */

const GROUPS_SHOWN_MAX = 100;
const REDRIVE_PART_MAX = 1_000;

/**
 * @param {View} view
 * @param {import("../types.js").Queue} queue
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function deadLettersTab(view, { name, counts, settings }) {
  const origin_queue = view.params.get("origin_queue");
  /** @type {{ groups: Group[], total: number, skipped_shards?: number[] }} */
  const { groups, total, skipped_shards } = await get(view, ["queues", name, "dead-letters"], {
    origin_queue,
    limit: GROUPS_SHOWN_MAX,
    skip_unavailable: true,
  });
  const others = groups.reduce((rest, group) => rest - group.count, total);
  const [toQueue, toExchange] = [settings.dead_letter_queue, settings.dead_letter_exchange];
  const where = skipped_shards ? " in its other partitions" : "";
  return [
    h("div", {}, skippedAlerts(skipped_shards, "A redrive stops at its partition.")),
    h(
      "section",
      {},
      h(
        "div",
        { class: "row" },
        h("h2", {}, "Dead letters by last error"),
        total > 0 && button("Redrive all", () => redrive(view, name, total, { origin_queue })),
      ),
      typeof toQueue === "string" &&
        h(
          "p",
          {},
          "This queue sends its dead letters to ",
          link(view, toQueue, ["queues", toQueue, "dead-letters"], { origin_queue: name }),
          ".",
        ),
      typeof toExchange === "string" &&
        h(
          "p",
          {},
          "This queue sends its dead letters to the exchange ",
          link(view, toExchange, ["routing"], { exchange: toExchange }),
          ".",
        ),
      Boolean(total || origin_queue) &&
        filters(view, [{ name: "origin_queue", label: "Origin queue", value: origin_queue }], "Filter"),
      table(
        groups,
        (group) => JSON.stringify(filterOf(group)),
        `The queue holds no dead letters${origin_queue ? ` from ${origin_queue}` : ""}${where}.`,
        columns(view, name),
      ),
      others > 0 && note(`Further groups hold ${count(others, "dead letter")}. Redrive all includes them.`),
      counts.leased > 0 && note("Leased messages are not counted or redriven."),
    ),
  ];
}

/**
 * @param {View} view
 * @param {string} queue
 * @returns {import("../widgets.js").Column<Group>[]}
 */
function columns(view, queue) {
  const messages = ["queues", queue, "messages"];
  /** @param {Group} group */
  const queryOf = (group) => ({ ...filterOf(group), without_error: !group.error_pattern });
  /** @param {Group} group */
  const actions = (group) => [
    button("Redrive", () => redrive(view, queue, group.count, filterOf(group), describe(group))),
    deleteButton(
      view,
      queue,
      () => copyIds(view, queue, { ...queryOf(group), state: "ready,delayed,dead" }, group.count),
      describe(group),
    ),
  ];
  return [
    [
      "Last error",
      ({ common_error, error_pattern }) =>
        error_pattern ? errorBlock(common_error ?? error_pattern) : "none was reported",
      "text",
    ],
    ["Origin", ({ origin_queue }) => h("a", { href: view.withParams({ origin_queue }) }, origin_queue), "text"],
    ["Reason", ({ reason }) => reason],
    ["Messages", (group) => link(view, number(group.count), messages, queryOf(group)), "number"],
    ["Latest", ({ latest_at_ms }) => `${age(latest_at_ms)} ago`, "number"],
    [
      "Examples",
      ({ examples }) => examples.flatMap((id) => [link(view, id.split("@")[0], [...messages, id]), " "]),
      "name",
    ],
    ["", actions, "actions"],
  ];
}

/**
 * @param {Group} group
 * @returns {Record<string, string>}
 */
function filterOf({ origin_queue, reason, error_pattern }) {
  return { origin_queue, reason, error: error_pattern };
}

/**
 * @param {Group} group
 * @returns {string}
 */
function describe({ origin_queue, reason, common_error, error_pattern }) {
  const error = error_pattern ? `the error "${shortened(common_error ?? error_pattern, 300)}"` : "no error";
  return `These are the dead letters from ${origin_queue} with the reason ${reason} and ${error}. `;
}

/**
 * @param {View} view
 * @param {string} queue
 * @param {number} max The number that the user confirms.
 * @param {Record<string, unknown>} filter
 * @param {string} [which] Sentences that describe the messages.
 */
export function redrive(view, queue, max, filter, which = "") {
  ask(view, {
    title: `Redrive ${count(max, "message")}?`,
    text:
      `${which}They become ready again. You can undo this for those that have not been delivered yet, ` +
      "unless the queue has several partitions.",
    fields: [{ name: "to", label: "To queue", hint: "the queue that each came from" }],
    submit: "Redrive",
    run: async ({ to }) => {
      const done = await redriveInParts(view, queue, max, { filter, to: to.trim() || null });
      return [
        `Redrove ${redrivenCount(done)}. `,
        ...problems(done),
        done.redriven > 0 && button("Undo", () => perform(view, () => undo(view, done))),
      ];
    },
  });
}

/**
 * Each part is one request, so the progress and the id for an undo are known even if the node fails.
 * @param {View} view
 * @param {string} queue
 * @param {number} max
 * @param {object} body
 * @returns {Promise<Redriven>}
 */
async function redriveInParts(view, queue, max, body) {
  /** @type {(left: number, resume?: object) => Promise<Redriven & { next: number | null }>} */
  const send = (left, resume) =>
    request(
      view,
      "POST",
      ["queues", queue, "redrive"],
      {},
      { ...body, ...resume, max: Math.min(left, REDRIVE_PART_MAX) },
    );
  let done = await send(max);
  try {
    while (done.next && done.redriven + done.refused < max) {
      const part = await send(max - done.redriven - done.refused, { continues: done.redrive, from: done.next });
      done = {
        ...part,
        redriven: done.redriven + part.redriven,
        refused: done.refused + part.refused,
        refusals: done.refused ? done.refusals : part.refusals,
        queues: [...new Set([...done.queues, ...part.queues])],
      };
    }
  } catch (error) {
    done.stopped = { detail: errorText(error), may_have_applied: isUnknown(error) };
  }
  return done;
}

/**
 * @param {Redriven} done
 * @returns {string}
 */
function redrivenCount({ redriven, stopped }) {
  return `${stopped?.may_have_applied ? "at least " : ""}${count(redriven, "message")}`;
}

/**
 * @param {View} view
 * @param {Redriven} done
 * @returns {Promise<import("../dom.js").Child[]>}
 */
async function undo(view, done) {
  const failures = [];
  let undone = 0;
  for (const queue of done.queues) {
    try {
      /** @type {Report & { undone: number }} */
      const answer = await request(view, "POST", ["queues", queue, "undo-redrive"], {}, { redrive: done.redrive });
      undone += answer.undone;
      failures.push(...problems(answer));
    } catch (error) {
      failures.push(`It failed in ${queue}. ${errorText(error)} `);
    }
  }
  const rest = { ...done, redriven: Math.max(done.redriven - undone, 0) };
  return [
    `Undid the redrive for ${number(undone)} of ${redrivenCount({ ...done, redriven: undone + rest.redriven })}. `,
    ...failures,
    failures.length > 0 && button("Try again", () => perform(view, () => undo(view, rest))),
  ];
}

/**
 * @param {Report} report
 * @returns {string[]}
 */
function problems({ refused, refusals, stopped }) {
  return [
    refused ? `It failed for ${number(refused)}. ${sentence(refusals[0].message)} ` : [],
    stopped ? `It stopped early. ${sentence(stopped.detail)} ` : [],
  ].flat();
}
