// The overview: problems first, then totals, rates, nodes, placements and events.

import { sentence } from "../actions.js";
import { get } from "../api.js";
import { charts } from "../chart.js";
import { h } from "../dom.js";
import { bytes, count, duration, number } from "../format.js";
import { alert, badge, section, table, tiles } from "../widgets.js";
import { recentEvents } from "./events.js";
import { findingAlert } from "./findings.js";
import { loadPlacements, placementsSection, shardProblems } from "./placements.js";

/**
 * @typedef {import("../types.js").Cluster} Cluster
 * @typedef {import("../types.js").Overview & { findings: import("./findings.js").Finding[], findings_omitted: number }} Overview
 * @typedef {{ name: string, status: import("../types.js").NodeStatus, lag: number | null }} Row
 */

/** A follower that lacks more log entries than this is reported. */
const LAG_MAX = 1_000;

/** @returns {Promise<import("../dom.js").Child[]>} */
export async function overviewView() {
  /** @type {Cluster} */
  const cluster = await get(["cluster"]);
  /** @type {Overview | null} The counts need a leader; the nodes' status does not. */
  const overview = cluster.leader ? await get(["overview"]) : null;
  const [history, events, placements] = await Promise.all([
    charts(["history"], overview?.counts),
    recentEvents(),
    loadPlacements(),
  ]);
  const rows = nodeRows(cluster);
  const problems = [
    ...clusterProblems(cluster, rows),
    ...shardProblems(placements),
    ...(overview ? queueProblems(overview) : []),
  ];
  return [
    h("h1", {}, "Overview"),
    h(
      "div",
      { id: "problems" },
      problems.length ? problems : alert("good", "All nodes are up, and no queue needs attention."),
    ),
    overview &&
      tiles([
        ["Queues", number(overview.queues)],
        ["Consumers", number(overview.counts.consumers)],
        ["Ready", number(overview.counts.ready)],
        ["Delayed", number(overview.counts.delayed)],
        ["Leased", number(overview.counts.leased)],
        ["Dead", number(overview.counts.dead)],
        ["Size", bytes(overview.counts.bytes)],
      ]),
    history,
    section(
      "Nodes",
      table(rows, ({ status }) => status.address, "No node has answered.", [
        ["Name", ({ name }) => name],
        [
          "Role",
          ({ status }) =>
            status.error ? badge("down", "danger") : badge(status.role, status.role === "leader" ? "good" : ""),
        ],
        ["Address", ({ status }) => status.address],
        ["Lag (entries)", ({ lag }) => (lag === null ? "–" : number(lag)), "number"],
        ["Disk", ({ status }) => (status.error ? "–" : bytes(status.disk_bytes)), "number"],
        [
          "Uptime",
          ({ status }) => (status.error ? "–" : duration(status.uptime_ms - (status.uptime_ms % 1000), 2)),
          "number",
        ],
        ["Version", ({ status }) => status.version ?? "–"],
      ]),
    ),
    placementsSection(placements),
    events,
  ];
}

/**
 * @param {Cluster} cluster
 * @returns {import("../types.js").Member[]} As the leader knows them, or else any node.
 */
function members({ leader, nodes }) {
  return (nodes.find(({ address }) => address === leader) ?? nodes.find(({ error }) => !error))?.members ?? [];
}

/**
 * @param {Cluster} cluster
 * @returns {Row[]}
 */
function nodeRows(cluster) {
  const leader = cluster.nodes.find(({ address }) => address === cluster.leader);
  const rows = cluster.nodes.map((status) => {
    const member = members(cluster).find((it) => it.node_id === status.node_id || it.client_address === status.address);
    const matched = status === leader ? leader.last_log_index : (member?.matched_index ?? null);
    const lag = leader && matched !== null ? Math.max(0, leader.last_log_index - matched) : null;
    return { name: member?.name || status.address, status, lag };
  });
  return rows.sort((one, other) => one.name.localeCompare(other.name));
}

/**
 * @param {Cluster} cluster
 * @param {Row[]} rows
 * @returns {HTMLElement[]}
 */
function clusterProblems(cluster, rows) {
  const voters = members(cluster).filter(({ voter }) => voter);
  const up = voters.filter((voter) => rows.some(({ status }) => status.node_id === voter.node_id)).length;
  const problems = [];
  if (!cluster.leader) {
    const cause =
      voters.length && up * 2 <= voters.length
        ? `No majority: ${up} of ${count(voters.length, "node")} can be reached.`
        : "There is no leader.";
    problems.push(alert("danger", `${cause} Nothing is published or delivered until a leader is elected.`));
  }
  for (const { name, status, lag } of rows) {
    if (status.error)
      problems.push(alert("danger", `Node ${name} is down, or cannot be reached at ${status.address}.`));
    else if (status.diverged)
      problems.push(alert("danger", `Node ${name} has diverged and serves no clients. ${sentence(status.diverged)}`));
    else if (status.alarm) problems.push(alert("danger", `Node ${name} reports an alarm. ${sentence(status.alarm)}`));
    else if (status.not_ready && cluster.leader)
      problems.push(alert("warning", `Node ${name} is not ready. ${sentence(status.not_ready)}`));
    else if (status.catching_up) problems.push(alert("warning", `Node ${name} ${status.catching_up}.`));
    else if (lag && lag > LAG_MAX)
      problems.push(alert("warning", `Node ${name} is ${number(lag)} log entries behind the leader.`));
    for (const { problem, repair } of status.findings ?? [])
      problems.push(alert("warning", `Node ${name} ${problem}. ${sentence(repair)}`));
  }
  return problems;
}

/**
 * @param {Overview} overview
 * @returns {HTMLElement[]}
 */
function queueProblems({ findings, findings_omitted }) {
  const more = `Not shown: ${count(findings_omitted, "finding")}. "quorate cluster status --details" lists all.`;
  return [...findings.map((finding) => findingAlert(finding)), ...(findings_omitted ? [alert("warning", more)] : [])];
}
