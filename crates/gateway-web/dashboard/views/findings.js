// The queues, exchanges and schedules that need attention, as the node finds them, each with the way to its repair.

import { perform, sentence } from "../actions.js";
import { request } from "../api.js";
import { alert, button, link } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {Record<"vhost" | "queue" | "kind" | "problem" | "repair", string> & { exchange?: string, schedule?: string }} Finding
 */

/**
 * @param {View} view
 * @param {Finding} finding
 * @param {import("../dom.js").Child} [action] Replaces the link or button of the repair.
 * @returns {HTMLElement}
 */
export function findingAlert(view, finding, action = repairAction(view, finding)) {
  const { vhost, queue, exchange, schedule, kind, problem, repair } = finding;
  const element = alert(
    findingTone(finding),
    ...subject(view, finding),
    vhost !== "/" && ` in vhost ${vhost}`,
    ` ${problem}. ${sentence(repair)} `,
    action,
  );
  // A refresh must not give a button to another queue.
  element.dataset.key = JSON.stringify([vhost, exchange ?? schedule ?? queue, kind]);
  return element;
}

/**
 * @param {Finding} finding
 * @returns {string}
 */
export function findingTone({ queue, kind }) {
  return !queue || ["full", "stuck-consumer"].includes(kind) ? "danger" : "warning";
}

/**
 * @param {View} view
 * @param {Finding} finding
 * @returns {import("../dom.js").Child[]}
 */
function subject(view, { vhost, queue, exchange, schedule, kind }) {
  if (exchange) return ["Exchange ", link(view, exchange, ["routing"], { vhost, exchange })];
  if (schedule) return ["Schedule ", link(view, schedule, ["schedules", schedule], { vhost })];
  return ["Queue ", link(view, queue, ["queues", queue, ...(kind === "dead-letters" ? [kind] : [])], { vhost })];
}

/**
 * @param {View} view
 * @param {Finding} finding
 * @returns {import("../dom.js").Child}
 */
function repairAction(view, { vhost, queue, kind }) {
  const resume = async () => {
    await request(view, "POST", ["queues", queue, "resume"], { vhost });
    return [`Queue ${queue} in vhost ${vhost} delivers again.`];
  };
  return {
    full: link(view, "Show its limits", ["queues", queue], { vhost }),
    dropping: link(view, "Show its limits", ["queues", queue], { vhost }),
    "reader-behind": link(view, "Show its readers", ["queues", queue], { vhost }),
    "stuck-consumer": link(view, "Show its consumers", ["queues", queue], { vhost }),
    paused: button("Resume", () => perform(view, resume)),
    "dead-letters": link(view, "Show them", ["queues", queue, kind], { vhost }),
  }[kind];
}
