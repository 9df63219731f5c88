// The overview: problems first, then totals, rates, nodes, placements and events.

import { get } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { bytes, count, marked, number } from "../format.js";
import { alert, partialAlert, tiles } from "../widgets.js";
import { recentEvents } from "./events.js";
import { findingAlert } from "./findings.js";
import { clusterProblems, loadResources, nodesSection } from "./nodes.js";
import { loadPlacements, placementsSection, shardProblems } from "./placements.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Cluster} Cluster
 * @typedef {import("../types.js").Overview & { findings: import("./findings.js").Finding[], findings_omitted: number }} Overview
 */

/**
 * @param {View} view
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function overviewView(view) {
  /** @type {[Cluster, import("./nodes.js").Resources[]]} */
  const [cluster, resources] = await Promise.all([get(view, ["cluster"]), loadResources(view)]);
  /** @type {Overview | null} The counts need a leader; the nodes' status does not. */
  const overview = cluster.leader ? await get(view, ["overview"]) : null;
  const [history, events, placements] = await Promise.all([
    charts(view, ["history"], overview?.partial ? undefined : overview?.counts),
    recentEvents(view),
    loadPlacements(view),
  ]);
  const problems = [
    ...clusterProblems(cluster),
    ...shardProblems(placements),
    ...(overview?.partial ? [partialAlert(overview.partial)] : []),
    ...(overview ? queueProblems(view, overview) : []),
  ];
  return [
    h("h1", {}, "Overview"),
    h(
      "div",
      { id: "problems" },
      problems.length ? problems : alert("good", "All nodes are up, and no queue needs attention."),
    ),
    overview && totals(overview),
    history,
    nodesSection(cluster, resources),
    placementsSection(view, placements),
    events,
  ];
}

/**
 * @param {Overview} overview
 * @returns {HTMLElement}
 */
function totals({ queues, counts, partial, with_dead_letters }) {
  // The findings also count the letters that wait in a dead-letter queue, where their state is ready.
  const waiting = with_dead_letters.messages - counts.dead;
  return tiles([
    ["Queues", number(queues)],
    ["Consumers", number(counts.consumers)],
    ["Ready", marked(counts.ready, partial)],
    ["Delayed", marked(counts.delayed, partial)],
    ["Leased", marked(counts.leased, partial)],
    ["Dead", marked(counts.dead, partial), waiting > 0 && `and ${number(waiting)} ready in dead-letter queues`],
    ["Size", marked(counts.bytes, partial, bytes)],
  ]);
}

/**
 * @param {View} view
 * @param {Overview} overview
 * @returns {HTMLElement[]}
 */
function queueProblems(view, { findings, findings_omitted }) {
  const more = `Not shown: ${count(findings_omitted, "finding")}. "quorate cluster status --details" lists all.`;
  return [
    ...findings.map((finding) => findingAlert(view, finding)),
    ...(findings_omitted ? [alert("warning", more)] : []),
  ];
}
