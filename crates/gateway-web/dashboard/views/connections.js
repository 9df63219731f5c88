// The connections of all nodes and protocols.

import { ask } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { age, count, number } from "../format.js";
import { params } from "../route.js";
import { alert, badge, button, filters, note, table } from "../widgets.js";

const ROWS_MAX = 200;

/** @returns {Promise<import("../dom.js").Child[]>} */
export async function connectionsView() {
  /** @type {{ connections: import("../types.js").Connection[], omitted: number, failed: { address: string }[] }} */
  const { connections, omitted, failed } = await get(["connections"]);
  const search = params().get("search") ?? "";
  const found = connections.filter((it) =>
    [it.protocol, it.user, it.vhost, it.address, it.name, it.node_name]
      .join("\n")
      .toLowerCase()
      .includes(search.trim().toLowerCase()),
  );
  const shown = found.slice(0, ROWS_MAX);
  return [
    h("h1", {}, "Connections"),
    failed.length > 0 &&
      alert("warning", `The connections of ${failed.map(({ address }) => address).join(", ")} are missing: no answer.`),
    h(
      "section",
      {},
      filters(
        [{ name: "search", label: "Search", type: "search", value: search, hint: "user, protocol, address" }],
        null,
      ),
      table(
        shown.map((it, row) => ({ ...it, row })),
        ({ id, row }) => id || String(row),
        "No connections match.",
        [
          ["Protocol", ({ protocol }) => protocol],
          ["Client", ({ address }) => address],
          ["Name", ({ name }) => name, "text"],
          ["User", ({ user }) => user],
          ["Vhost", ({ vhost }) => vhost],
          ["Node", ({ node_name }) => node_name],
          ["Channels", ({ channels }) => number(channels), "number"],
          ["Age", ({ connected_at_ms }) => age(connected_at_ms), "number"],
          [
            "State",
            ({ blocked }) => (blocked ? [badge("blocked", "warning"), ` ${blocked}`] : badge("open", "good")),
            "text",
          ],
          ["", closeButton, "actions"],
        ],
      ),
    ),
    note(`${number(shown.length)} of ${count(connections.length + omitted, "connection")}`),
  ];
}

/**
 * @param {import("../types.js").Connection} connection
 * @returns {import("../dom.js").Child} Nothing if its node is too old to close it.
 */
export function closeButton(connection) {
  return connection.id && button("Close", () => close(connection), "danger");
}

/** @param {import("../types.js").Connection} connection */
function close({ id, user, address }) {
  ask({
    title: `Close the connection of ${user} from ${address}?`,
    text: "Its leased messages are requeued, and its exclusive queues are deleted. The client may connect again.",
    fields: [{ name: "reason", label: "Reason" }],
    submit: "Close connection",
    isDestructive: true,
    run: async ({ reason }) => {
      /** @type {{ closed: boolean }} */
      const { closed } = await request("DELETE", ["connections", id], { reason });
      return [closed ? "The connection is closed." : "The connection had already ended."];
    },
  });
}
