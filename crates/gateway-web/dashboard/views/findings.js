// The queues that need attention, as the node finds them, each with the way to its repair.

import { perform, sentence } from "../actions.js";
import { request } from "../api.js";
import { alert, button, link } from "../widgets.js";

/** @typedef {Record<"vhost" | "queue" | "kind" | "problem" | "repair", string>} Finding */

/**
 * @param {Finding} finding
 * @param {import("../dom.js").Child} [action] Replaces the link or button of the repair.
 * @returns {HTMLElement}
 */
export function findingAlert(finding, action = repairAction(finding)) {
  const { vhost, queue, kind, problem, repair } = finding;
  const element = alert(
    ["full", "stuck-consumer"].includes(kind) ? "danger" : "warning",
    "Queue ",
    link(queue, ["queues", queue, ...(kind === "dead-letters" ? [kind] : [])], { vhost }),
    vhost !== "/" && ` in vhost ${vhost}`,
    ` ${problem}. ${sentence(repair)} `,
    action,
  );
  // A refresh must not give a button to another queue.
  element.dataset.key = JSON.stringify([vhost, queue, kind]);
  return element;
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
