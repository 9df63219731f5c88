// The shards of all placements, as a section of the overview.

import { ask, sentence } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { bytes, count, duration, number } from "../format.js";
import { alert, badge, button, table } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {{ node_id: string, node_name: string | null, role: string }} Replica
 * @typedef {{ shard: number, placement: string, partition: number, state: string, problem: string | null,
 *   repair: string | null, messages: number, bytes: number, replicas: Replica[] }} Shard
 * @typedef {{ selection: string, vhost: string, to: string, paused_ms: number, messages: number,
 *   copied: number | null }} RunningMove
 * @typedef {{ placements: { shards: Shard[] }[], rebalancing: boolean, moves_left: number,
 *   running_move?: RunningMove | null }} Placements
 */

/** @type {Record<string, string>} The tone of a shard's state or a replica's role. Any other is a change in progress. */
const TONES = { ok: "good", leader: "good", degraded: "warning", unavailable: "danger", down: "danger" };

/** @type {import("../widgets.js").Field} For the dialogs that declare a queue or an exchange. */
export const PLACEMENT_FIELD = {
  name: "placement",
  label: "Placement",
  help: "root for none",
  hint: "by policy or vhost",
};

/**
 * @param {View} view
 * @returns {Promise<Placements | null>} Null for a user without the role `monitor`, and for an older leader.
 */
export function loadPlacements(view) {
  return get(view, ["placements"]).catch(() => null);
}

/**
 * @param {Placements | null} all
 * @returns {HTMLElement[]} Unavailable shards first.
 */
export function shardProblems(all) {
  const sick = shardsOf(all).filter(({ problem }) => problem);
  sick.sort((one, other) => Number(other.state === "unavailable") - Number(one.state === "unavailable"));
  return sick.map(({ shard, placement, state, problem, repair }) =>
    alert(
      state === "unavailable" ? "danger" : "warning",
      `Shard ${shard} of placement ${placement} is ${state}: it ${problem}. `,
      repair && sentence(repair),
    ),
  );
}

/**
 * @param {View} view
 * @param {Placements | null} all
 * @returns {HTMLElement | null} Null if there are no placements.
 */
export function placementsSection(view, all) {
  if (!all?.placements.length) return null;
  const progress = `${all.rebalancing ? "Rebalancing: " : ""}${count(all.moves_left, "move")} left`;
  return h(
    "section",
    { id: "placements" },
    h(
      "div",
      { class: "row" },
      h("h2", {}, "Placements"),
      all.moves_left > 0 && h("span", { role: "status" }, progress),
      !all.rebalancing && button("Rebalance", () => rebalance(view)),
    ),
    all.running_move && h("p", { role: "status" }, moveText(all.running_move)),
    table(shardsOf(all), ({ shard }) => String(shard), "", [
      ["Placement", ({ placement }) => placement, "text"],
      ["Partition", ({ partition }) => partition, "number"],
      ["Shard", ({ shard }) => shard, "number"],
      ["State", ({ state }) => badge(state, TONES[state] ?? "info")],
      ["Messages", ({ state, messages }) => (state === "unavailable" ? "?" : number(messages)), "number"],
      ["Size", (shard) => (shard.state === "unavailable" ? "?" : bytes(shard.bytes)), "number"],
      ["Replicas", ({ replicas }) => replicas.flatMap(replicaCell), "text"],
    ]),
  );
}

/**
 * @param {RunningMove} move
 * @returns {string}
 */
function moveText({ selection, vhost, to, paused_ms, messages, copied }) {
  const total = count(Math.max(messages, copied ?? 0), "message");
  const progress = copied === null ? `${total} to copy` : `${number(copied)} of ${total} copied`;
  return `Moving ${selection} of vhost ${vhost} to ${to}: ${progress}, paused for ${duration(paused_ms, 2)}.`;
}

/**
 * @param {Placements | null} all
 * @returns {Shard[]}
 */
function shardsOf(all) {
  return all?.placements.flatMap(({ shards }) => shards) ?? [];
}

/**
 * @param {Replica} replica
 * @param {number} index
 * @returns {import("../dom.js").Child[]}
 */
function replicaCell({ node_id, node_name, role }, index) {
  const marked = role === "follower" ? [] : [" ", badge(role, TONES[role] ?? "info")];
  return [index > 0 && ", ", node_name ?? node_id, ...marked];
}

/** @param {View} view */
function rebalance(view) {
  ask(view, {
    title: "Rebalance the shards?",
    text: "Replicas and leaders move one at a time until the nodes have equal shares. A move copies the shard's messages.",
    submit: "Start",
    run: async () => {
      /** @type {{ moves_left: number }} */
      const { moves_left } = await request(view, "POST", ["cluster", "rebalance"]);
      return [
        moves_left ? `The rebalance has started, with ${count(moves_left, "move")}.` : "The shards are balanced.",
      ];
    },
  });
}
