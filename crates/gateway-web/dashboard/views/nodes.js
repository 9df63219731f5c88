// The nodes and their problems, as parts of the overview.

import { sentence } from "../actions.js";
import { call } from "../api.js";
import { h } from "../dom.js";
import { bytes, count, duration, number } from "../format.js";
import { alert, badge, section, table } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Cluster} Cluster
 * @typedef {{ name: string, status: import("../types.js").NodeStatus, lag: number | null }} Row
 * @typedef {{ name: string, mem_used?: number, mem_limit?: number, mem_alarm?: boolean, disk_free?: number,
 *   disk_free_limit?: number, disk_free_alarm?: boolean }} Resources
 */

/** A follower that lacks more log entries than this is reported. */
const LAG_MAX = 1_000;
/** A standby that is further behind is reported, as by `cluster status`. */
const STANDBY_BEHIND_MS_MAX = 30_000;

/**
 * @param {View} view
 * @returns {Promise<Resources[]>} From the management API. None for a user without the role `monitor`.
 */
export async function loadResources(view) {
  /** @type {{ answer: Resources[] } | null} */
  const found = await call(view, "GET", "api/nodes").catch(() => null);
  return found?.answer ?? [];
}

/**
 * @param {Cluster} cluster
 * @param {Resources[]} resources
 * @returns {HTMLElement}
 */
export function nodesSection(cluster, resources) {
  const rows = nodeRows(cluster).map((row) => {
    // Two members may have one name, and then their values cannot be told apart.
    const named = resources.filter(({ name }) => name === row.name);
    return { ...(named.length === 1 ? named[0] : {}), ...row };
  });
  return section(
    "Nodes",
    table(rows, ({ status }) => status.address, "No node has answered.", [
      ["Name", ({ name, status }) => [name, status.zone && h("small", {}, `zone ${status.zone}`)], "text"],
      ["Role", ({ status }) => role(cluster, status)],
      ["Address", ({ status }) => status.address, "name"],
      ["Lag (entries)", ({ lag }) => (lag === null ? "–" : number(lag)), "number"],
      ["Memory", (it) => level(it.mem_used, it.mem_limit, it.mem_alarm), "number"],
      ["Free disk", (it) => level(it.disk_free, it.disk_free_limit, it.disk_free_alarm), "number"],
      ["Data", ({ status }) => (status.error ? "–" : bytes(status.disk_bytes)), "number"],
      [
        "Uptime",
        ({ status }) => (status.error ? "–" : duration(status.uptime_ms - (status.uptime_ms % 1000), 2)),
        "number",
      ],
      ["Version", ({ status }) => status.version ?? "–"],
    ]),
  );
}

/**
 * @param {Cluster} cluster
 * @returns {HTMLElement[]}
 */
export function clusterProblems(cluster) {
  const rows = nodeRows(cluster);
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
    const findings = status.findings ?? [];
    const isFinding = findings.some(({ problem }) => problem === status.not_ready);
    if (status.error)
      problems.push(alert("danger", `Node ${name} is down, or cannot be reached at ${status.address}.`));
    else if (status.diverged)
      problems.push(alert("danger", `Node ${name} has diverged and serves no clients. ${sentence(status.diverged)}`));
    else if (status.alarm) problems.push(alert("danger", `Node ${name} reports an alarm. ${sentence(status.alarm)}`));
    else if (status.not_ready && !isFinding && cluster.leader && status.role !== "standby")
      problems.push(alert("warning", `Node ${name} is not ready. ${sentence(status.not_ready)}`));
    else if (status.catching_up) problems.push(alert("warning", `Node ${name} ${status.catching_up}.`));
    else if (lag && lag > LAG_MAX && status.role !== "standby")
      problems.push(alert("warning", `Node ${name} is ${number(lag)} log entries behind the leader.`));
    for (const { kind, problem, repair } of findings) {
      const severity = kind === "stalled" || kind === "stuck-disk" ? "danger" : "warning";
      problems.push(alert(severity, `Node ${name} ${problem}. ${sentence(repair)}`));
    }
  }
  const leader = cluster.nodes.find(({ address }) => address === cluster.leader);
  return [...problems, ...(leader ? siteProblems(leader) : [])];
}

/**
 * @param {import("../types.js").NodeStatus} leader
 * @returns {HTMLElement[]}
 */
function siteProblems({ standbys = [], zone_risks = [], switching_to_node_ids = [] }) {
  const problems = [];
  for (const { name, up, behind_ms } of standbys) {
    const lag = behind_ms === null ? "behind for an unknown time" : `${duration(behind_ms, 2)} behind`;
    if (!up || behind_ms === null || behind_ms > STANDBY_BEHIND_MS_MAX)
      problems.push(alert("warning", `Standby ${name} ${up ? "" : "does not answer the leader, and "}is ${lag}.`));
  }
  if (switching_to_node_ids.length) problems.push(alert("warning", "A switch to other voters is running."));
  return [...problems, ...zone_risks.map((it) => alert("warning", `${sentence(it.problem)} ${sentence(it.repair)}`))];
}

/**
 * @param {Cluster} cluster
 * @param {import("../types.js").NodeStatus} status
 * @returns {HTMLElement} A node also calls itself the leader before it is ready, and after it was cut off or replaced.
 */
function role({ leader }, status) {
  if (status.error) return badge("down", "danger");
  if (status.role !== "leader") return badge(status.role, "");
  return status.address === leader ? badge("leader", "good") : badge("leader, not serving", "warning");
}

/**
 * @param {number | undefined} value 0 without an alarm: the node cannot measure it.
 * @param {number | undefined} watermark
 * @param {boolean | undefined} hasAlarm
 * @returns {import("../dom.js").Child[]}
 */
function level(value, watermark, hasAlarm) {
  if (!value && !hasAlarm) return ["–"];
  const limit = watermark ? `watermark ${bytes(watermark)}` : "no watermark";
  return [hasAlarm && badge("alarm", "danger"), " ", bytes(value ?? 0), h("small", {}, limit)];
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
