// Replays the messages of a history or a stream: the count, the question, and the steps with their progress.

import { ask, dismiss, errorText, notify, refresh, sentence } from "../actions.js";
import { isUnknown, request } from "../api.js";
import { h } from "../dom.js";
import { labelled } from "../fields.js";
import { bytes, count, number } from "../format.js";
import { alert, button, formValues, input } from "../widgets.js";
import { isStream } from "./queues.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Queue} Queue
 * @typedef {import("./kept.js").Filter} Filter
 * @typedef {import("./dead-letters.js").Problem} Problem
 * @typedef {{ replayed: number, bytes: number, has_missed: boolean, cursor: string | null, waits_for: Problem | null,
 *   stopped: Problem | null }} Step
 * @typedef {{ filter: Filter, to?: string, rate?: number | string }} Options A number is per second.
 *
 * @typedef {object} Run A replay that has not ended. It is in the tab's session storage, so it can go on after a reload.
 * @property {Options & { cursor: string | null }} next The body of its next step.
 * @property {number} total
 * @property {number} replayed
 * @property {boolean} hasMissed
 * @property {boolean} isUnsure The outcome of its last step is unknown.
 * @property {string} problem Why it waits, or has stopped.
 */

const MISSED = "Some messages were removed before the replay reached them. ";

/** @type {Map<string, { isStopping: boolean }>} The replays that this page is running, by their keys. */
const running = new Map();

/**
 * @param {View} view
 * @param {Queue} queue
 * @param {() => Promise<import("./kept.js").Selection>} select
 * @returns {HTMLElement}
 */
export function replayForm(view, queue, select) {
  const fields = [
    { name: "to", label: "To queue", hint: isStream(queue) ? "" : queue.name, required: isStream(queue) },
    { name: "rate", label: "Rate", help: "such as 10/min", hint: "unlimited" },
  ];
  /** @param {Event} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    const values = formValues(event);
    const [to, text] = [values.to.trim() || undefined, values.rate.trim()];
    const rate = /^\d+$/.test(text) ? Number(text) : text || undefined;
    try {
      const { filter, text: which } = await select();
      await begin(view, queue.name, { filter, to, rate }, which);
    } catch (error) {
      notify(view, "danger", [sentence(labelled(error, fields).message)]);
    }
  };
  return h("form", { class: "row", onsubmit }, fields.map(input), h("button", { type: "submit" }, "Count and replay"));
}

/**
 * @param {View} view
 * @param {string} name
 * @returns {HTMLElement} The progress of the queue's replay, if it has one.
 */
export function replayProgress(view, name) {
  const key = keyOf(view, name);
  const [run, control] = [stored(key), running.get(key)];
  if (!run) return h("div", { id: "replay" });
  const progress = `${number(run.replayed)} of ${count(run.total, "message")} to ${run.next.to ?? name}. `;
  const stop = () => {
    if (control) control.isStopping = true;
    refresh();
  };
  const discard = () => {
    sessionStorage.removeItem(key);
    refresh();
  };
  // The keys keep a refresh from turning the pressed Stop into Continue.
  const actions = control
    ? h("span", { key: "running" }, control.isStopping ? "Stopping…" : button("Stop", stop))
    : h(
        "span",
        { key: "stopped" },
        run.isUnsure && "The outcome of its last step is unknown, so continuing may repeat that step's messages. ",
        button("Continue", () => proceed(view, name, run)),
        " ",
        button("Discard", discard),
      );
  return h(
    "div",
    { id: "replay" },
    alert(
      control && !run.problem ? "info" : "warning",
      h("progress", { max: run.total, value: run.replayed }),
      control ? ` Replaying: ${progress}` : ` The replay has stopped after ${progress}`,
      run.hasMissed && MISSED,
      run.problem && `${run.problem} `,
      actions,
    ),
  );
}

/**
 * The dry run and the replay begin at the same cursor, so the replay covers exactly the messages that the question counts.
 * @param {View} view
 * @param {string} name
 * @param {Options} options
 * @param {string} which A sentence that describes the filter.
 * @returns {Promise<void>}
 */
async function begin(view, name, options, which) {
  if (stored(keyOf(view, name))) throw new Error("This queue has a replay that has not ended; finish or discard it");
  const dryRun = { ...options, dry_run: true };
  const { cursor } = await step(view, name, dryRun);
  let [total, totalBytes] = [0, 0];
  for (let next = cursor; next; ) {
    const counted = await step(view, name, { ...dryRun, cursor: next });
    if (counted.stopped) throw new Error(counted.stopped.detail);
    if (!view.isCurrent()) return dismiss();
    [total, totalBytes, next] = [total + counted.replayed, totalBytes + counted.bytes, counted.cursor];
    if (next) notify(view, "info", [`Counting: ${count(total, "message")} so far. Leave this view to cancel.`]);
  }
  if (!total) return notify(view, "warning", [`No messages match, so there is nothing to replay. ${which}`]);
  dismiss();
  const { rate } = options;
  const pace = rate ? `at ${rate}${typeof rate === "number" ? "/s" : ""}` : "as fast as possible";
  ask(view, {
    title: `Replay ${count(total, "message")} to ${options.to ?? name}?`,
    text: `${which} The bodies have ${bytes(totalBytes)}. They are published with new ids, ${pace}. This cannot be undone.`,
    submit: "Replay",
    run: async () => {
      const next = { ...options, cursor };
      proceed(view, name, { next, total, replayed: 0, hasMissed: false, isUnsure: false, problem: "" });
      // The progress is at the top of the page.
      scrollTo(0, 0);
      return ["The replay has begun. Keep this tab open until it ends."];
    },
  });
}

/**
 * Takes steps until the replay ends, fails or is stopped.
 * @param {View} view
 * @param {string} name
 * @param {Run} run
 * @returns {Promise<void>}
 */
async function proceed(view, name, run) {
  const [key, control] = [keyOf(view, name), { isStopping: false }];
  if (running.has(key)) return;
  running.set(key, control);
  run.problem = "";
  refresh();
  while (run.next.cursor && !control.isStopping) {
    sessionStorage.setItem(key, JSON.stringify({ ...run, isUnsure: true }));
    try {
      const { replayed, has_missed, cursor, waits_for, stopped } = await step(view, name, run.next);
      run.replayed += replayed;
      run.hasMissed ||= has_missed;
      run.next.cursor = cursor;
      run.isUnsure = Boolean(stopped?.may_have_applied);
      const problem = stopped ?? waits_for;
      run.problem = problem ? sentence(problem.detail) : "";
      if (stopped) break;
    } catch (error) {
      [run.isUnsure, run.problem] = [run.isUnsure || isUnknown(error), errorText(error)];
      break;
    }
  }
  running.delete(key);
  const messages = count(run.replayed, "message");
  if (run.next.cursor) {
    sessionStorage.setItem(key, JSON.stringify(run));
    notify(view, "warning", [`The replay has stopped after ${messages}. The queue's page can continue it.`]);
  } else {
    sessionStorage.removeItem(key);
    notify(view, run.hasMissed ? "warning" : "info", [`Replayed ${messages}. `, run.hasMissed && MISSED]);
  }
}

/**
 * @param {View} view
 * @param {string} name
 * @param {object} body
 * @returns {Promise<Step>}
 */
function step(view, name, body) {
  return request(view, "POST", ["queues", name, "replay"], {}, body);
}

/**
 * @param {View} view
 * @param {string} name
 * @returns {string}
 */
function keyOf({ user, vhost }, name) {
  return JSON.stringify(["replay", user, vhost, name]);
}

/**
 * @param {string} key
 * @returns {Run | null}
 */
function stored(key) {
  return JSON.parse(sessionStorage.getItem(key) ?? "null");
}
