// API tokens.

import { ask } from "../actions.js";
import { now, request } from "../api.js";
import { h } from "../dom.js";
import { FieldError, parseDuration, read } from "../fields.js";
import { time } from "../format.js";
import { badge, button, table } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {{ user: string, name: string, expires_at_ms: number | null }} Token
 */

/**
 * @param {View} view
 * @param {Token[]} tokens
 * @param {string[]} users
 * @returns {HTMLElement}
 */
export function tokensSection(view, tokens, users) {
  return h(
    "section",
    { id: "tokens" },
    h(
      "div",
      { class: "row" },
      h("h2", {}, "API tokens"),
      users.length > 0 && button("New token", () => create(view, users)),
    ),
    table(tokens, ({ user, name }) => JSON.stringify([user, name]), "There are no tokens.", [
      ["User", ({ user }) => user, "text"],
      ["Name", ({ name }) => name, "text"],
      ["Expires", expiry, "text"],
      ["", (token) => button("Revoke", () => revoke(view, token), "danger"), "actions"],
    ]),
  );
}

/**
 * @param {Token} token
 * @returns {import("../dom.js").Child}
 */
function expiry({ expires_at_ms: at }) {
  // The API accepts lifetimes that end beyond the range of `Date`.
  if (!at || Number.isNaN(new Date(at).getTime())) return "never";
  return at <= now() ? badge("expired", "warning") : time(at).replace(/\.\d+/, "");
}

/**
 * @param {View} view
 * @param {string[]} users
 */
function create(view, users) {
  ask(view, {
    title: "New API token",
    text: "A token has the role and the permissions of its user.",
    fields: [
      { name: "user", label: "User", options: users },
      { name: "name", label: "Name", required: true },
      { name: "ttl_ms", label: "Expires after", help: "such as 90d", hint: "never" },
    ],
    submit: "Create",
    run: async ({ user, name, ...values }) => {
      const ttl_ms = await read(view, values, "ttl_ms", parseDuration);
      if (ttl_ms === 0) throw new FieldError("ttl_ms: give a duration above zero, or leave it empty for never");
      /** @type {{ token: string }} */
      const { token } = await request(view, "POST", ["users", user, "tokens", name.trim()], {}, { ttl_ms });
      return ["Copy the token now. It is not shown again.", h("code", { class: "secret" }, token)];
    },
  });
}

/**
 * @param {View} view
 * @param {Token} token
 */
function revoke(view, { user, name }) {
  ask(view, {
    title: `Revoke the token ${name} of ${user}?`,
    text: "The connections that use it are closed.",
    submit: "Revoke",
    isDestructive: true,
    run: () => request(view, "DELETE", ["users", user, "tokens", name]).then(() => [`Revoked the token ${name}.`]),
  });
}
