// The overview: problems first, then totals, rates, nodes, placements and events.

import { get, now } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { age, bytes, count, marked, number } from "../format.js";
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

/** @type {{ overview: Overview, atMs: number, user: string | null } | null} Shown while there is no leader. */
let lastRead = null;

/**
 * @param {View} view
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function overviewView(view) {
  /** @type {[Cluster, import("./nodes.js").Resources[]]} */
  const [cluster, resources] = await Promise.all([get(view, ["cluster"]), loadResources(view)]);
  /** @type {Overview | null} The counts need a leader; the nodes' status does not. */
  const overview = cluster.leader ? await get(view, ["overview"]) : null;
  if (overview) lastRead = { overview, atMs: now(), user: view.user };
  const known = lastRead?.user === view.user ? lastRead : null;
  const [history, events, placements] = await Promise.all([
    charts(view, ["history"], overview?.partial ? undefined : overview?.counts),
    recentEvents(view),
    loadPlacements(view),
  ]);
  const problems = [
    ...clusterProblems(cluster),
    ...shardProblems(placements),
    ...(overview?.partial ? [partialAlert(overview.partial)] : []),
    ...(overview ? [] : [alert("warning", withoutLeader(known?.atMs))]),
    ...(known ? queueProblems(view, known.overview) : []),
  ];
  return [
    h("h1", {}, "Overview"),
    h(
      "div",
      { id: "problems" },
      problems.length ? problems : alert("good", "All nodes are up, and no queue needs attention."),
    ),
    known && totals(known.overview, overview ? undefined : { age_ms: now() - known.atMs }),
    history,
    nodesSection(cluster, resources),
    placementsSection(view, placements),
    events,
  ];
}

/**
 * @param {number | undefined} readAtMs
 * @returns {string}
 */
function withoutLeader(readAtMs) {
  const state = readAtMs ? `Those below are ${age(readAtMs)} old` : "They are unknown";
  return `The totals and the findings of queues need a leader. ${state}.`;
}

/**
 * @param {Overview} overview
 * @param {import("../types.js").Partial | undefined} outdated Set if the whole overview is an earlier read.
 * @returns {HTMLElement}
 */
function totals({ queues, counts, partial, with_dead_letters, stream_messages }, outdated) {
  const mark = partial ?? outdated;
  // The findings also count the letters that wait in a dead-letter queue, where their state is ready.
  const waiting = with_dead_letters.messages - counts.dead;
  /** @type {[string, string][]} */
  const inStreams = stream_messages ? [["In streams", marked(stream_messages, mark)]] : [];
  return tiles([
    ["Queues", marked(queues, outdated)],
    ["Consumers", marked(counts.consumers, outdated)],
    ["Ready", marked(counts.ready, mark)],
    ["Delayed", marked(counts.delayed, mark)],
    ["Leased", marked(counts.leased, mark)],
    ["Dead", marked(counts.dead, mark), waiting > 0 && `and ${number(waiting)} ready in dead-letter queues`],
    ...inStreams,
    ["Size", marked(counts.bytes, mark, bytes)],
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
