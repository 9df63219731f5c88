// Users with their permissions, and vhosts.

import { ask } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { bytes, count, number } from "../format.js";
import { vhost } from "../route.js";
import { alert, badge, button, link, section, table } from "../widgets.js";

/**
 * @typedef {import("../dom.js").Child} Child
 * @typedef {{ name: string, role: string, has_password: boolean }} User
 * @typedef {Record<"user" | "vhost" | "configure" | "write" | "read", string>} Permission
 * @typedef {Record<"user" | "vhost" | "exchange" | "write" | "read", string>} TopicPermission
 */

const ROLES = ["user", "monitor", "admin"];

/** @returns {Promise<Child[]>} */
export async function usersView() {
  /** @type {[{ users: User[] }, { permissions: Permission[] }, { enabled: boolean }, { topic_permissions: TopicPermission[] }]} */
  const [{ users }, { permissions }, { enabled }, { topic_permissions }] = await Promise.all([
    get(["users"]),
    get(["permissions"]),
    get(["auth"]),
    get(["topic-permissions"]),
  ]);
  /** @type {(pattern: string) => Child} */
  const pattern = (text) => (text ? h("code", {}, text) : "nothing");
  return [
    h("div", { class: "row" }, h("h1", {}, "Users"), button("New user", addUser)),
    !enabled &&
      alert(
        "warning",
        "Authentication is off: every client is an administrator. Turn it on with ",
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
        [
          "",
          ({ name }) => [
            button("Grant", () => grant(name)),
            " ",
            button("Restrict topics", () => restrictTopics(name)),
            " ",
            button("Delete", () => deleteUser(name), "danger"),
          ],
          "number",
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
          ["", (it) => button("Revoke", () => revoke(it), "danger"), "number"],
        ],
      ),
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
          ["", (it) => button("Clear", () => clearTopics(it), "danger"), "number"],
        ],
      ),
    ),
  ];
}

/** @returns {Promise<Child[]>} */
export async function vhostsView() {
  /** @type {import("../types.js").Overview} */
  const overview = await get(["overview"]);
  const rows = Object.entries(overview.vhosts).map(([name, { queues, counts }]) => {
    return { name, queues, counts, messages: counts.ready + counts.delayed + counts.leased + counts.dead };
  });
  return [
    h("div", { class: "row" }, h("h1", {}, "Vhosts"), button("New vhost", addVhost)),
    h(
      "section",
      {},
      table(rows, ({ name }) => name, "You have no access to any vhost.", [
        ["Name", ({ name }) => link(name, ["queues"], { vhost: name }), "text"],
        ["Queues", ({ queues }) => number(queues), "number"],
        ["Messages", ({ messages }) => number(messages), "number"],
        ["Consumers", ({ counts }) => number(counts.consumers), "number"],
        ["Size", ({ counts }) => bytes(counts.bytes), "number"],
        ["", (row) => row.name !== "/" && button("Delete", () => deleteVhost(row), "danger"), "number"],
      ]),
    ),
  ];
}

function addUser() {
  ask({
    title: "New user",
    fields: [
      { name: "name", label: "Name", required: true },
      { name: "password", label: "Password", type: "password", required: true, autocomplete: "new-password" },
      { name: "role", label: "Role", options: ROLES },
    ],
    submit: "Create",
    run: ({ name, ...user }) =>
      request("POST", ["users", name.trim()], {}, user).then(() => [`Created the user ${name}.`]),
  });
}

/** @param {string} name */
function deleteUser(name) {
  ask({
    title: `Delete the user ${name}?`,
    text: "Its connections are closed and its tokens revoked. Only its exclusive and auto-delete queues lose their messages.",
    submit: "Delete",
    isDestructive: true,
    run: () => request("DELETE", ["users", name]).then(() => [`Deleted the user ${name}.`]),
  });
}

/** @param {string} user */
function grant(user) {
  ask({
    title: `Permissions of ${user}`,
    text: "Each is a regular expression over the names of queues and exchanges. They replace the user's permissions in that vhost.",
    fields: [
      { name: "vhost", label: "Vhost", value: vhost(), required: true },
      ...["Configure", "Write", "Read"].map((label) => ({ name: label.toLowerCase(), label, value: ".*" })),
    ],
    submit: "Grant",
    run: ({ vhost: name, ...patterns }) =>
      request("PUT", ["vhosts", name.trim(), "permissions", user], {}, patterns).then(() => [
        "The permissions are saved.",
      ]),
  });
}

/** @param {Permission} permission */
function revoke({ user, vhost: name }) {
  ask({
    title: `Revoke the access of ${user} to ${name}?`,
    text: "The user's connections to that vhost are closed.",
    submit: "Revoke",
    isDestructive: true,
    run: () => request("DELETE", ["vhosts", name, "permissions", user]).then(() => ["The permissions are revoked."]),
  });
}

/** @param {string} user */
function restrictTopics(user) {
  ask({
    title: `Topic permissions of ${user}`,
    text: "Regular expressions over the routing keys that the user may publish with (write) and bind with (read).",
    fields: [
      { name: "vhost", label: "Vhost", value: vhost(), required: true },
      { name: "exchange", label: "Topic exchange", required: true },
      ...["Write", "Read"].map((label) => ({ name: label.toLowerCase(), label, value: ".*" })),
    ],
    submit: "Save",
    run: async ({ vhost: name, exchange, ...patterns }) => {
      await request("PUT", ["vhosts", name.trim(), "topic-permissions", user, exchange.trim()], {}, patterns);
      return ["The topic permissions are saved."];
    },
  });
}

/** @param {TopicPermission} permission */
function clearTopics({ user, vhost: name, exchange }) {
  ask({
    title: `Allow ${user} every routing key on ${exchange}?`,
    submit: "Clear",
    isDestructive: true,
    run: async () => {
      await request("DELETE", ["vhosts", name, "topic-permissions", user, exchange]);
      return ["The topic permissions are cleared."];
    },
  });
}

function addVhost() {
  ask({
    title: "New vhost",
    fields: [{ name: "name", label: "Name", required: true }],
    submit: "Create",
    run: ({ name }) => request("PUT", ["vhosts", name.trim()]).then(() => [`The vhost ${name} is ready.`]),
  });
}

/** @param {{ name: string, queues: number, messages: number }} row */
function deleteVhost({ name, queues, messages }) {
  ask({
    title: `Delete the vhost ${name}?`,
    text: `This deletes ${count(queues, "queue")} with ${count(messages, "message")}, and its exchanges. It cannot be undone.`,
    submit: "Delete",
    isDestructive: true,
    run: () => request("DELETE", ["vhosts", name], { force: messages > 0 }).then(() => [`Deleted the vhost ${name}.`]),
  });
}
