// Users with their permissions, and vhosts.

import { ask } from "../actions.js";
import { user as currentUser, get, ifAllowed, logIn, request } from "../api.js";
import { h } from "../dom.js";
import { bytes, count, number } from "../format.js";
import { alert, badge, button, link, section, table } from "../widgets.js";
import { tokensSection } from "./tokens.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../dom.js").Child} Child
 * @typedef {{ name: string, role: string, has_password: boolean }} User
 * @typedef {Record<"user" | "vhost" | "configure" | "write" | "read", string>} Permission
 * @typedef {Record<"user" | "vhost" | "exchange" | "write" | "read", string>} TopicPermission
 * @typedef {{ user?: string, vhost?: string } & Record<"connections" | "channels" | "queues" | "bytes", number | null>} Quota
 */

const ROLES = ["user", "monitor", "admin"];
const PATTERNS =
  "Each is a regular expression over the names of queues and exchanges. An empty one allows nothing, and .* everything.";
const TOPIC_PATTERNS =
  "Regular expressions over the routing keys that the user may publish with (write) and bind with (read).";

/**
 * @param {View} view
 * @returns {Promise<Child[]>}
 */
export async function usersView(view) {
  /** @type {[{ users: User[] }, { permissions: Permission[] }, { enabled: boolean }, { topic_permissions: TopicPermission[] },
   *   { tokens: import("./tokens.js").Token[] }, { quotas: Quota[] }]} */
  const [{ users }, { permissions }, { enabled }, { topic_permissions }, { tokens }, { quotas }] = await Promise.all([
    get(view, ["users"]),
    get(view, ["permissions"]),
    get(view, ["auth"]),
    get(view, ["topic-permissions"]),
    get(view, ["tokens"]),
    get(view, ["quotas"]),
  ]);
  /** @type {(pattern: string) => Child} */
  const pattern = (text) => (text ? h("code", {}, text) : "nothing");
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, "Users"),
      button("New user", () => addUser(view)),
    ),
    !enabled &&
      alert(
        "warning",
        "Authentication is off: a client without a login is an administrator. Turn it on with ",
        h("code", {}, "quorate auth enable"),
        ".",
      ),
    h(
      "section",
      {},
      table(users, ({ name }) => name, "There are no users.", [
        ["Name", ({ name }) => name, "text"],
        ["Role", ({ role }) => badge(role, role === "admin" ? "info" : "")],
        ["Password", ({ has_password }) => (has_password ? "set" : "none")],
        quotaColumn(quotas, "user"),
        [
          "",
          ({ name, role }) => [
            button("Grant", () => grant(view, name)),
            button("Restrict topics", () => restrictTopics(view, name)),
            button("Change password", () => changePassword(view, name)),
            button("Change role", () => changeRole(view, name, role)),
            button("Delete", () => deleteUser(view, name), "danger"),
          ],
          "actions",
        ],
      ]),
    ),
    section(
      "Permissions",
      table(
        permissions,
        (it) => JSON.stringify([it.user, it.vhost]),
        "No permissions are set. An administrator needs none.",
        [
          ["User", ({ user }) => user, "text"],
          ["Vhost", (it) => it.vhost, "text"],
          ["Configure", ({ configure }) => pattern(configure), "text"],
          ["Write", ({ write }) => pattern(write), "text"],
          ["Read", ({ read }) => pattern(read), "text"],
          [
            "",
            (permission) => [
              button("Edit", () => editPermissions(view, permission)),
              button("Revoke", () => revoke(view, permission), "danger"),
            ],
            "actions",
          ],
        ],
      ),
    ),
    tokensSection(
      view,
      tokens,
      users.map(({ name }) => name),
    ),
    section(
      "Topic permissions",
      table(
        topic_permissions,
        (it) => JSON.stringify([it.user, it.vhost, it.exchange]),
        "No routing keys are restricted.",
        [
          ["User", ({ user }) => user, "text"],
          ["Vhost", (it) => it.vhost, "text"],
          ["Exchange", ({ exchange }) => exchange, "text"],
          ["Write", ({ write }) => pattern(write), "text"],
          ["Read", ({ read }) => pattern(read), "text"],
          [
            "",
            (permission) => [
              button("Edit", () => editTopics(view, permission)),
              button("Clear", () => clearTopics(view, permission), "danger"),
            ],
            "actions",
          ],
        ],
      ),
    ),
  ];
}

/**
 * @param {View} view
 * @returns {Promise<Child[]>}
 */
export async function vhostsView(view) {
  /** @type {[import("../types.js").Overview, { quotas: Quota[] } | null]} Only an administrator may read quotas. */
  const [overview, allowed] = await Promise.all([get(view, ["overview"]), ifAllowed(get(view, ["quotas"]))]);
  const rows = Object.entries(overview.vhosts).map(([name, { queues, counts, stream_messages = 0 }]) => {
    const messages = counts.ready + counts.delayed + counts.leased + counts.dead + stream_messages;
    return { name, queues, counts, messages };
  });
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, "Vhosts"),
      button("New vhost", () => addVhost(view)),
    ),
    h(
      "section",
      {},
      table(rows, ({ name }) => name, "You have no access to any vhost.", [
        ["Name", ({ name }) => link(view, name, ["queues"], { vhost: name }), "text"],
        ["Queues", ({ queues }) => number(queues), "number"],
        ["Messages", ({ messages }) => number(messages), "number"],
        ["Consumers", ({ counts }) => number(counts.consumers), "number"],
        ["Size", ({ counts }) => bytes(counts.bytes), "number"],
        ...(allowed ? [quotaColumn(allowed.quotas, "vhost")] : []),
        ["", (row) => row.name !== "/" && button("Delete", () => deleteVhost(view, row), "danger"), "actions"],
      ]),
    ),
  ];
}

/**
 * @param {Quota[]} quotas
 * @param {"user" | "vhost"} owner What the rows are.
 * @returns {import("../widgets.js").Column<{ name: string }>}
 */
function quotaColumn(quotas, owner) {
  const byName = new Map(quotas.map((quota) => [quota[owner], quota]));
  /** @type {(row: { name: string }) => Child[]} */
  const cell = ({ name }) => {
    const { queues = null, bytes: size = null, connections = null, channels = null } = byName.get(name) ?? {};
    const limits = [
      queues !== null && count(queues, "queue"),
      size !== null && bytes(size),
      connections !== null && `${count(connections, "connection")} per node`,
      channels !== null && `${count(channels, "channel")} per node`,
    ];
    return limits.some(Boolean) ? limits.map((limit) => limit && h("div", {}, limit)) : ["unlimited"];
  };
  return ["Quota", cell];
}

/** @param {View} view */
function addUser(view) {
  ask(view, {
    title: "New user",
    fields: [
      { name: "name", label: "Name", required: true },
      { name: "password", label: "Password", type: "password", required: true, autocomplete: "new-password" },
      { name: "role", label: "Role", options: ROLES },
    ],
    submit: "Create",
    run: ({ name, ...user }) =>
      request(view, "POST", ["users", name.trim()], {}, user).then(() => [`Created the user ${name}.`]),
  });
}

/**
 * @param {View} view
 * @param {string} name
 */
function changePassword(view, name) {
  const secret = { type: "password", required: true, autocomplete: "new-password" };
  ask(view, {
    title: `Change the password of ${name}`,
    text: "Open connections and API tokens stay valid.",
    fields: [
      { name: "user", label: "User", type: "hidden", value: name, autocomplete: "username" },
      { name: "password", label: "New password", ...secret },
      { name: "repeated", label: "Repeat it", ...secret },
    ],
    submit: "Save",
    run: async ({ password, repeated }) => {
      if (password !== repeated) throw new Error("The two passwords differ");
      await request(view, "PATCH", ["users", name], {}, { password });
      // A refresh with the old password may have logged this tab out, and another user may have logged in since.
      if (name === view.user && (currentUser() ?? name) === name) logIn(name, password);
      return [`Changed the password of ${name}.`];
    },
  });
}

/**
 * @param {View} view
 * @param {string} name
 * @param {string} current
 */
function changeRole(view, name, current) {
  ask(view, {
    title: `Change the role of ${name}`,
    text:
      name === view.user
        ? "This is your own role. Without the role admin you cannot change it back."
        : "A user has only its permissions. A monitor also sees all queues and connections. An admin may do everything.",
    fields: [{ name: "role", label: "Role", options: ROLES, value: current }],
    submit: "Save",
    run: ({ role }) =>
      request(view, "PATCH", ["users", name], {}, { role }).then(() => [`${name} has the role ${role}.`]),
  });
}

/**
 * @param {View} view
 * @param {string} name
 */
function deleteUser(view, name) {
  ask(view, {
    title: `Delete the user ${name}?`,
    text: "Its connections are closed and its tokens revoked. Only its exclusive and auto-delete queues lose their messages.",
    submit: "Delete",
    isDestructive: true,
    run: () => request(view, "DELETE", ["users", name]).then(() => [`Deleted the user ${name}.`]),
  });
}

/**
 * @param {View} view
 * @param {string} user
 */
function grant(view, user) {
  ask(view, {
    title: `Grant ${user} access to a vhost`,
    text: PATTERNS,
    fields: [
      { name: "vhost", label: "Vhost", value: view.vhost, required: true },
      ...patternFields({ configure: ".*", write: ".*", read: ".*" }),
    ],
    submit: "Grant",
    run: async ({ vhost: typed, ...patterns }) => {
      const vhost = typed.trim();
      /** @type {{ permissions: Permission[] }} The page may be older. */
      const { permissions } = await request(view, "GET", ["permissions"], { vhost });
      if (permissions.some((other) => other.user === user && other.vhost === vhost))
        throw new Error(`There are permissions for ${user} in ${vhost} already. Change them with Edit`);
      return savePermissions(view, user, vhost, patterns);
    },
  });
}

/**
 * @param {View} view
 * @param {Permission} permission
 */
function editPermissions(view, { user, vhost, configure, write, read }) {
  ask(view, {
    title: `Permissions of ${user} in ${vhost}`,
    text: PATTERNS,
    fields: patternFields({ configure, write, read }),
    submit: "Save",
    run: (patterns) => savePermissions(view, user, vhost, patterns),
  });
}

/**
 * @param {View} view
 * @param {string} user
 * @param {string} vhost
 * @param {Record<string, string>} patterns
 * @returns {Promise<Child[]>}
 */
async function savePermissions(view, user, vhost, patterns) {
  await request(view, "PUT", ["vhosts", vhost, "permissions", user], {}, patterns);
  return ["The permissions are saved."];
}

/**
 * @param {Record<string, string>} patterns
 * @returns {import("../widgets.js").Field[]}
 */
function patternFields(patterns) {
  return Object.entries(patterns).map(([name, value]) => ({
    name,
    label: name[0].toUpperCase() + name.slice(1),
    value,
  }));
}

/**
 * @param {View} view
 * @param {Permission} permission
 */
function revoke(view, { user, vhost: name }) {
  ask(view, {
    title: `Revoke the access of ${user} to ${name}?`,
    text: "The user's connections to that vhost are closed.",
    submit: "Revoke",
    isDestructive: true,
    run: () =>
      request(view, "DELETE", ["vhosts", name, "permissions", user]).then(() => ["The permissions are revoked."]),
  });
}

/**
 * @param {View} view
 * @param {string} user
 */
function restrictTopics(view, user) {
  ask(view, {
    title: `Topic permissions of ${user}`,
    text: TOPIC_PATTERNS,
    fields: [
      { name: "vhost", label: "Vhost", value: view.vhost, required: true },
      { name: "exchange", label: "Topic exchange", required: true },
      ...patternFields({ write: ".*", read: ".*" }),
    ],
    submit: "Save",
    run: async (values) => {
      const [vhost, exchange] = [values.vhost.trim(), values.exchange.trim()];
      /** @type {{ topic_permissions: TopicPermission[] }} The page may be older. */
      const { topic_permissions } = await request(view, "GET", ["topic-permissions"], { vhost });
      if (
        topic_permissions.some((other) => other.user === user && other.vhost === vhost && other.exchange === exchange)
      )
        throw new Error(`There are topic permissions for ${user} on ${exchange} already. Change them with Edit`);
      return saveTopics(view, { user, vhost, exchange, write: values.write, read: values.read });
    },
  });
}

/**
 * @param {View} view
 * @param {TopicPermission} permission
 */
function editTopics(view, permission) {
  ask(view, {
    title: `Topic permissions of ${permission.user} on ${permission.exchange} in ${permission.vhost}`,
    text: TOPIC_PATTERNS,
    fields: patternFields({ write: permission.write, read: permission.read }),
    submit: "Save",
    run: ({ write, read }) => saveTopics(view, { ...permission, write, read }),
  });
}

/**
 * @param {View} view
 * @param {TopicPermission} permission
 * @returns {Promise<Child[]>}
 */
async function saveTopics(view, { user, vhost, exchange, write, read }) {
  await request(view, "PUT", ["vhosts", vhost, "topic-permissions", user, exchange], {}, { write, read });
  return ["The topic permissions are saved."];
}

/**
 * @param {View} view
 * @param {TopicPermission} permission
 */
function clearTopics(view, { user, vhost: name, exchange }) {
  ask(view, {
    title: `Allow ${user} every routing key on ${exchange}?`,
    submit: "Clear",
    isDestructive: true,
    run: async () => {
      await request(view, "DELETE", ["vhosts", name, "topic-permissions", user, exchange]);
      return ["The topic permissions are cleared."];
    },
  });
}

/** @param {View} view */
function addVhost(view) {
  ask(view, {
    title: "New vhost",
    fields: [{ name: "name", label: "Name", required: true }],
    submit: "Create",
    run: ({ name }) => request(view, "PUT", ["vhosts", name.trim()]).then(() => [`The vhost ${name} is ready.`]),
  });
}

/**
 * @param {View} view
 * @param {{ name: string, queues: number, messages: number }} row
 */
function deleteVhost(view, { name, queues, messages }) {
  ask(view, {
    title: `Delete the vhost ${name}?`,
    text: `This deletes ${count(queues, "queue")} with ${count(messages, "message")}, and its exchanges. It cannot be undone.`,
    submit: "Delete",
    isDestructive: true,
    run: () =>
      request(view, "DELETE", ["vhosts", name], { force: messages > 0 }).then(() => [`Deleted the vhost ${name}.`]),
  });
}
