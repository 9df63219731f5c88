// The queues, exchanges and schedules that need attention, as the node finds them, each with the way to its repair.

import { perform, sentence } from "../actions.js";
import { request } from "../api.js";
import { alert, button, link } from "../widgets.js";

/**
 * @typedef {Record<"vhost" | "queue" | "kind" | "problem" | "repair", string> & { exchange?: string, schedule?: string }} Finding
 */

/**
 * @param {Finding} finding
 * @param {import("../dom.js").Child} [action] Replaces the link or button of the repair.
 * @returns {HTMLElement}
 */
export function findingAlert(finding, action = repairAction(finding)) {
  const { vhost, queue, exchange, schedule, kind, problem, repair } = finding;
  const element = alert(
    findingTone(finding),
    ...subject(finding),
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
 * @param {Finding} finding
 * @returns {import("../dom.js").Child[]}
 */
function subject({ vhost, queue, exchange, schedule, kind }) {
  if (exchange) return ["Exchange ", link(exchange, ["routing"], { vhost, exchange })];
  if (schedule) return ["Schedule ", link(schedule, ["schedules", schedule], { vhost })];
  return ["Queue ", link(queue, ["queues", queue, ...(kind === "dead-letters" ? [kind] : [])], { vhost })];
}

/**
 * @param {Finding} finding
 * @returns {import("../dom.js").Child}
 */
function repairAction({ vhost, queue, kind }) {
  const resume = async () => {
    await request("POST", ["queues", queue, "resume"], { vhost });
    return [`Queue ${queue} delivers again.`];
  };
  return {
    full: link("Show its limits", ["queues", queue], { vhost }),
    dropping: link("Show its limits", ["queues", queue], { vhost }),
    "stuck-consumer": link("Show its consumers", ["queues", queue], { vhost }),
    paused: button("Resume", () => perform(resume)),
    "dead-letters": link("Show them", ["queues", queue, kind], { vhost }),
  }[kind];
}
