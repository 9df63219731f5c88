// Dialogs that ask before a change, and the notice that reports its result.

import { user } from "./api.js";
import { byId, h, update } from "./dom.js";
import { labelled } from "./fields.js";
import { View } from "./route.js";
import { alert, button, fieldGroup, formValues, input, note } from "./widgets.js";

/**
 * @typedef {object} Action
 * @property {string} title
 * @property {string} [text] What will happen, and to how many messages.
 * @property {import("./widgets.js").Field[]} [fields]
 * @property {import("./widgets.js").FieldGroup[]} [groups] They follow the fields.
 * @property {string} [focus] The name of the field at which the dialog opens.
 * @property {string} submit The text of the button.
 * @property {boolean} [isDestructive]
 * @property {(values: Record<string, string>) => Promise<import("./dom.js").Child[]>} run Returns the notice.
 *
 * @typedef {{ side_effects?: { message: string }[] }} Changed
 */

/** The URL at which the notice appeared. */
let noticeHash = "";

/**
 * What else a change has done, for its notice.
 * @param {Changed} done
 * @returns {string}
 */
export function sideEffects({ side_effects = [] }) {
  return side_effects.map(({ message }) => ` ${message}`).join("");
}

/**
 * Opens a dialog, unless the user has left the view or another dialog is open. It stays open with the error if the
 * action fails.
 * @param {View} view
 * @param {Action} action
 */
export function ask(view, { title, text, fields = [], groups = [], focus, submit, isDestructive, run }) {
  if (!view.isCurrent() || view.user !== user() || document.querySelector("dialog[open]")) return;
  const subject = view.subject();
  const dialog = document.createElement("dialog");
  const failure = h("div", { role: "alert" });
  const confirm = h("button", { type: "submit", class: isDestructive && "danger" }, submit);
  const cancel = button("Cancel", () => dialog.close());
  /** @param {Event} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    confirm.toggleAttribute("disabled", true);
    try {
      notify(view, "info", await run(formValues(event)));
      dialog.close();
    } catch (error) {
      const { message, name } = labelled(error, [...fields, ...groups.flatMap((group) => group.fields)]);
      if (dialog.open) update(failure, [alert("danger", sentence(message))]);
      else notify(view, "danger", [sentence(message)]);
      if (name) reveal(dialog, name);
    }
    confirm.toggleAttribute("disabled", false);
  };
  dialog.append(
    h(
      "form",
      { onsubmit },
      h("h2", {}, title),
      subject && note(subject),
      text && h("p", {}, text),
      h("div", { class: "fields" }, fields.map(input)),
      groups.map(fieldGroup),
      h("footer", {}, failure, h("div", { class: "row" }, confirm, cancel)),
    ),
  );
  dialog.ariaLabel = title;
  dialog.onclose = () => dialog.remove();
  // A stray Enter must not confirm a destructive action.
  cancel.autofocus = Boolean(isDestructive) && !fields.length;
  document.body.append(dialog);
  dialog.showModal();
  if (focus) reveal(dialog, focus);
}

/**
 * Unfolds the field's group, and moves the focus to the field.
 * @param {HTMLDialogElement} dialog
 * @param {string} name
 */
function reveal(dialog, name) {
  const field = dialog.querySelector(`[name="${name}"]`);
  if (!(field instanceof HTMLElement)) return;
  field.closest("details")?.toggleAttribute("open", true);
  field.focus();
  field.scrollIntoView({ block: "center" });
}

/** An action that is already confirmed goes on, and reports in the notice. */
export function closeDialog() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/**
 * Runs an action that needs no confirmation.
 * @param {View} view
 * @param {() => Promise<import("./dom.js").Child[]>} run Returns the notice.
 * @returns {Promise<void>}
 */
export async function perform(view, run) {
  try {
    notify(view, "info", await run());
  } catch (error) {
    notify(view, "danger", [errorText(error)]);
  }
}

/**
 * Shows a result, and refreshes the page. The result may arrive on another page, so it names the view's subject. Only
 * the view's user sees it.
 * @param {View} view
 * @param {string} tone
 * @param {import("./dom.js").Child[]} content
 */
export function notify(view, tone, content) {
  if (view.user !== user()) return;
  const subject = view.subject();
  noticeHash = location.hash;
  update(byId("notice"), [alert(tone, subject && h("small", {}, subject), content, " ", button("Dismiss", dismiss))]);
  refresh();
}

export function dismiss() {
  update(byId("notice"), []);
}

/** @param {View} next The notice stays across filters and tabs, where a user checks a result before its Undo. */
export function dismissOnLeaving(next) {
  if (!next.isSameObject(new View(noticeHash, next.user))) dismiss();
}

/**
 * Lets the browser save a file.
 * @param {string} name
 * @param {BlobPart} content
 */
export function save(name, content) {
  const href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  h("a", { href, download: name }).click();
  URL.revokeObjectURL(href);
}

export function refresh() {
  dispatchEvent(new Event("refresh"));
}

/**
 * @param {unknown} error
 * @returns {string}
 */
export function errorText(error) {
  return sentence(error instanceof Error ? error.message : String(error));
}

/**
 * @param {string} text A message of the API, which starts in lower case and has no full stop.
 * @returns {string}
 */
export function sentence(text) {
  return text.replace(/^[a-z]+ /, (word) => word[0].toUpperCase() + word.slice(1)).replace(/\.?$/, ".");
}
