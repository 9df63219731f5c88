// The export of definitions, and their import after a dry run.

import { ask, perform, save, sentence } from "../actions.js";
import { call, request } from "../api.js";
import { h } from "../dom.js";
import { count, number } from "../format.js";
import { button, input, note, section, table, withCommands } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {Record<"created" | "updated" | "unchanged" | "skipped", number>} Counts
 * @typedef {{ dry_run: boolean, notes: string[] }} Report Its other fields have the `Counts` of each kind.
 */

/**
 * @type {{ user: string | null, file: File, report?: Report } | null} The dry run or import that was started last. It
 * outlives a refresh of the view.
 */
let last = null;

/**
 * @param {View} view
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function definitionsView(view) {
  // Without a call, the view would not ask for a login, and would show a cluster that is down as live.
  await request(view, "GET", ["vhosts"]);
  return [
    h("h1", {}, "Definitions"),
    section(
      "Export",
      note("A RabbitMQ definitions file of all vhosts. It has the users' password hashes, and no messages."),
      button("Download", () => perform(view, () => download(view))),
    ),
    section(
      "Import",
      note("A definitions file of RabbitMQ or Quorate. An import deletes nothing, and a preview changes nothing."),
      h(
        "form",
        { class: "row", onsubmit: (event) => preview(view, event) },
        input({ name: "file", label: "File", type: "file", required: true }),
        h("button", { type: "submit" }, "Preview"),
      ),
    ),
    last?.report && last.user === view.user && reportSection(view, last.file, last.report),
  ];
}

/**
 * @param {View} view
 * @returns {Promise<string[]>}
 */
async function download(view) {
  save("definitions.json", (await call(view, "GET", "api/v1/definitions")).text);
  return ["The definitions are exported."];
}

/**
 * @param {View} view
 * @param {Event} event
 */
function preview(view, event) {
  event.preventDefault();
  const chosen = /** @type {File} */ (new FormData(/** @type {HTMLFormElement} */ (event.currentTarget)).get("file"));
  perform(view, async () => {
    last = null;
    // A copy, so that the import sends the bytes of the preview even if the file changes.
    const file = new File([await chosen.arrayBuffer()], chosen.name);
    last = { user: view.user, file };
    await send(view, file, true);
    return ["The preview is ready. Nothing has changed."];
  });
}

/**
 * @param {View} view
 * @param {File} file
 * @param {boolean} dry_run
 * @returns {Promise<number>} The definitions that were skipped.
 */
async function send(view, file, dry_run) {
  /** @type {Report} */
  const report = await request(view, "POST", ["definitions"], { dry_run }, file);
  if (last?.file === file) last.report = report;
  return kindsOf(report).reduce((sum, { skipped }) => sum + skipped, 0);
}

/**
 * @param {Report} report
 * @returns {(Counts & { kind: string })[]}
 */
function kindsOf({ dry_run, notes, ...counts }) {
  return Object.entries(/** @type {Record<string, Counts>} */ (counts)).map(([kind, it]) => ({ kind, ...it }));
}

/**
 * @param {View} view
 * @param {File} file
 * @param {Report} report
 * @returns {HTMLElement}
 */
function reportSection(view, file, report) {
  const kinds = kindsOf(report).filter((it) => it.created + it.updated + it.unchanged + it.skipped > 0);
  return h(
    "section",
    { id: "report" },
    h(
      "div",
      { class: "row" },
      h("h2", {}, `${report.dry_run ? "Preview" : "Import"} of ${file.name}`),
      report.dry_run && button("Import", () => confirm(view, file)),
    ),
    table(kinds, ({ kind }) => kind, "The file has no definitions.", [
      ["Kind", ({ kind }) => kind.replaceAll("_", " ")],
      ["Created", ({ created }) => number(created), "number"],
      ["Updated", ({ updated }) => number(updated), "number"],
      ["Unchanged", ({ unchanged }) => number(unchanged), "number"],
      ["Skipped", ({ skipped }) => number(skipped), "number"],
    ]),
    h(
      "ul",
      {},
      report.notes.map((text) => h("li", {}, withCommands(sentence(text)))),
    ),
  );
}

/**
 * @param {View} view
 * @param {File} file
 */
function confirm(view, file) {
  ask(view, {
    title: `Import ${file.name}?`,
    text: "It replaces the passwords, permissions and policies that it names. A policy's limit can delete messages.",
    submit: "Import",
    isDestructive: true,
    run: async () => {
      const skipped = await send(view, file, false);
      return [skipped ? `The import has skipped ${count(skipped, "definition")}.` : "The definitions are imported."];
    },
  });
}
