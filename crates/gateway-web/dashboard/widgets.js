// The building blocks of views.

import { h } from "./dom.js";
import { count, duration, number } from "./format.js";

/**
 * @typedef {import("./dom.js").Child} Child
 * @typedef {import("./route.js").View} View
 * @typedef {{ name: string, label: string, value?: string | null, options?: string[], type?: string, required?: boolean,
 *   hint?: string, help?: string, autocomplete?: string }} Field `hint` is the placeholder, and `help` follows the label.
 * @typedef {"number" | "name" | "text" | "badges" | "actions"} Kind Of a column. A name or a text wraps, and a text gets
 *   more width.
 * @typedef {{ title: string, fields: Field[], isOpen?: boolean }} FieldGroup
 */

/**
 * @template T
 * @typedef {[title: Child, cell: (row: T) => Child | Child[], kind?: Kind]} Column
 */

/**
 * @param {string} title
 * @param {...(Child | Child[])} children
 * @returns {HTMLElement}
 */
export function section(title, ...children) {
  return h("section", {}, h("h2", {}, title), ...children);
}

/**
 * @template T
 * @param {T[]} rows
 * @param {(row: T) => string} key Unique among the rows.
 * @param {string} ifEmpty
 * @param {Column<T>[]} columns
 * @returns {HTMLElement}
 */
export function table(rows, key, ifEmpty, columns) {
  if (!rows.length) return note(ifEmpty);
  const head = columns.map(([title, , kind]) => h("th", { class: kind }, title));
  const labels = columns.map(([title]) => (title instanceof HTMLElement ? title.dataset.label : String(title || "")));
  const body = rows.map((row) =>
    h(
      "tr",
      { key: key(row) },
      columns.map(([, cell, kind], at) => h("td", { class: kind, "data-label": labels[at] }, cell(row))),
    ),
  );
  return h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
}

/**
 * The title of a column that sets the parameter `sort` of the URL.
 * @param {View} view
 * @param {string} title
 * @param {string} key
 * @param {string} [first] The order after a first click. `-` is descending.
 * @param {string} [unsorted] The order without the parameter.
 * @returns {HTMLElement}
 */
export function sortable(view, title, key, first = "-", unsorted = "") {
  const sort = view.params.get("sort") ?? unsorted;
  const arrow = sort === key ? " ↑" : sort === `-${key}` && " ↓";
  const next = arrow ? `${sort === key ? "-" : ""}${key}` : first + key;
  return h(
    "a",
    { class: "sort", href: view.withParams({ sort: next, from: null }), "data-label": title },
    title,
    arrow,
  );
}

/**
 * For a list that the node does not sort.
 * @template T
 * @param {View} view
 * @param {T[]} rows
 * @param {Record<string, (row: T) => number | null | undefined>} values By the key of `sortable`.
 * @returns {T[]} In the order that the URL names. Rows with an unknown value come last.
 */
export function sorted(view, rows, values) {
  const sort = view.params.get("sort") ?? "";
  const [, value] = Object.entries(values).find(([key]) => sort === key || sort === `-${key}`) ?? [];
  if (!value) return rows;
  /** @type {(row: T) => number} */
  const rank = (row) => {
    const known = value(row) ?? null;
    return known === null ? Number.MAX_VALUE : sort.startsWith("-") ? -known : known;
  };
  return [...rows].sort((one, other) => rank(one) - rank(other));
}

/**
 * The position of a page in its list, with links that set the parameter `from` of the URL.
 * @param {View} view
 * @param {{ from: number, size: number, total: number }} page
 * @param {string} noun In the singular.
 * @returns {HTMLElement}
 */
export function pager(view, { from, size, total }, noun) {
  const position = `${number(from + 1)} to ${number(Math.min(from + size, total))} of ${count(total, noun)}`;
  return h(
    "div",
    { class: "row" },
    from < total && h("span", { class: "muted" }, position),
    from > 0 && h("a", { href: view.withParams({ from: Math.max(0, from - size) }) }, "Previous"),
    from + size < total && h("a", { href: view.withParams({ from: from + size }) }, "Next"),
  );
}

/**
 * @param {[string, Child][]} entries Those without a value are left out.
 * @returns {HTMLElement}
 */
export function pairs(entries) {
  const given = entries.filter(([, value]) => value || value === 0 || value === "");
  return h(
    "dl",
    { class: "pairs" },
    given.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]),
  );
}

/**
 * @param {[name: string, value: Child, remark?: Child][]} entries
 * @returns {HTMLElement}
 */
export function tiles(entries) {
  const tile = entries.map(([name, value, remark]) =>
    h("div", {}, h("dt", {}, name), h("dd", {}, value, remark && h("small", {}, remark))),
  );
  return h("section", {}, h("dl", { class: "tiles" }, tile));
}

/**
 * @param {string} text
 * @param {string} [tone] A class of style.css. A message state is one.
 * @returns {HTMLElement}
 */
export function badge(text, tone = text) {
  return h("span", { class: `badge ${tone}` }, text);
}

/**
 * @param {string} tone
 * @param {...(Child | Child[])} children
 * @returns {HTMLElement}
 */
export function alert(tone, ...children) {
  return h("p", { class: `alert ${tone}` }, children.flat().flatMap(withCommands));
}

/**
 * @param {Child} child A message of a node puts a command between backticks.
 * @returns {Child[]}
 */
export function withCommands(child) {
  if (typeof child !== "string") return [child];
  return child.split(/`(quorate [^`]+)`/).map((part, index) => (index % 2 ? h("code", {}, part) : part));
}

/**
 * @param {import("./types.js").Partial} partial
 * @returns {HTMLElement} Explains the marks of `marked`.
 */
export function partialAlert({ age_ms }) {
  const counts =
    age_ms === null
      ? "Numbers with ≥ or ? leave it out"
      : `Counts with ≈ include it as it was ${duration(Math.max(age_ms - (age_ms % 1000), 1000), 2)} ago`;
  return alert("warning", `A partition does not answer. ${counts}, and the charts have a gap.`);
}

/**
 * @param {number[]} [shards] Those that a list of messages leaves out.
 * @param {string} [more] A further sentence.
 * @returns {HTMLElement[]}
 */
export function skippedAlerts(shards = [], more = "") {
  return shards.map((shard) =>
    alert("warning", `Shard ${shard} does not answer, so its messages are not listed. ${more}`),
  );
}

/**
 * @param {string} text
 * @returns {HTMLElement}
 */
export function note(text) {
  return h("p", { class: "muted" }, text);
}

/**
 * @param {string} text The error of a consumer, which may be a stack trace.
 * @returns {HTMLElement}
 */
export function errorBlock(text) {
  return h("pre", { class: "error" }, text);
}

/**
 * @param {View} view
 * @param {Child} text
 * @param {string[]} segments
 * @param {import("./route.js").Params} [values]
 * @returns {HTMLElement}
 */
export function link(view, text, segments, values = {}) {
  return h("a", { href: view.url(segments, values) }, text);
}

/**
 * @param {string} label
 * @param {[text: string, href: string, isCurrent: boolean][]} entries
 * @returns {HTMLElement}
 */
export function tabs(label, entries) {
  const links = entries.map(([text, href, isCurrent]) => h("a", { href, "aria-current": isCurrent && "page" }, text));
  return h("nav", { "aria-label": label }, links);
}

/**
 * @param {string} text
 * @param {() => unknown} onclick
 * @param {string} [tone]
 * @returns {HTMLElement}
 */
export function button(text, onclick, tone = undefined) {
  return h("button", { type: "button", class: tone, onclick }, text);
}

/**
 * @param {Field} field
 * @returns {HTMLElement}
 */
export function input({ name, label, value, options, type, required, hint, help, autocomplete = "off" }) {
  const common = { name, required, placeholder: hint, autocomplete, autocapitalize: "off", spellcheck: "false" };
  // With the key, a refresh that adds or removes an option keeps the selected one.
  const choices = options?.map((option) =>
    h("option", { key: option, value: option, selected: option === value }, option || "any"),
  );
  // Password managers ignore an input of the type `hidden`.
  if (type === "hidden") return h("input", { ...common, value, hidden: true });
  const title = help ? `${label} (${help})` : label;
  if (choices) return h("label", {}, title, h("select", { name }, choices));
  if (type === "lines") return h("label", {}, title, h("textarea", { ...common, rows: 3 }, value));
  return h("label", {}, title, h("input", { ...common, type, value }));
}

/**
 * For a dialog only: a refresh of a view would fold it again.
 * @param {FieldGroup} group
 * @returns {HTMLElement}
 */
export function fieldGroup({ title, fields, isOpen }) {
  return h("details", { open: isOpen }, h("summary", {}, title), h("div", { class: "fields" }, fields.map(input)));
}

/**
 * @param {Pick<Event, "currentTarget">} event Of a form or one of its controls.
 * @returns {Record<string, string>}
 */
export function formValues(event) {
  const form = /** @type {HTMLFormElement} */ (event.currentTarget);
  return Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value)]));
}

/**
 * A form whose values are parameters of the view's URL.
 * @param {View} view
 * @param {Field[]} fields
 * @param {string | null} submit The text of its button. Null: it applies while the user types.
 * @returns {HTMLElement}
 */
export function filters(view, fields, submit) {
  /** @param {Event} event */
  const apply = (event) => {
    event.preventDefault();
    const target = view.withParams({ ...formValues(event), from: null });
    if (submit) location.assign(target);
    else location.replace(target);
  };
  return h(
    "form",
    { class: "row", onsubmit: apply, oninput: !submit && apply },
    fields.map(input),
    submit && h("button", { type: "submit" }, submit),
  );
}
