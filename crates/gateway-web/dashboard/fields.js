// Reads the fields of a form, and names them by their labels in errors.
//
// The node parses durations and sizes, so the dashboard accepts exactly those that the command line accepts.

import { ApiError, call, now } from "./api.js";

/**
 * @typedef {import("./route.js").View} View
 * @typedef {import("./widgets.js").Field} Field
 */

/** The message begins with the field's name, as those of the API do. */
export class FieldError extends Error {}

/**
 * @template T
 * @param {View} view
 * @param {Record<string, string>} values
 * @param {string} name
 * @param {(text: string, view: View) => T | Promise<T>} parse
 * @returns {Promise<T | undefined>} Undefined if the field is empty.
 */
export async function read(view, values, name, parse) {
  const text = values[name]?.trim();
  try {
    return text ? await parse(text, view) : undefined;
  } catch (error) {
    if (!isBadInput(error)) throw error;
    throw new FieldError(`${name}: ${error.message}`);
  }
}

/**
 * @param {unknown} error
 * @param {Field[]} fields Named as in the API's JSON.
 * @returns {{ message: string, name?: string }} The message with labels in place of names, and the field at fault.
 */
export function labelled(error, fields) {
  const text = error instanceof Error ? error.message : String(error);
  const labels = new Map(fields.map(({ name, label }) => [name, label]));
  const [, name = "", rest = ""] = text.match(/^(?:invalid )?(\w+): (.*)/s) ?? [];
  if (!labels.has(name)) return { message: text };
  // A name without an underscore may be a plain word, and one between quotes is the user's text.
  const problem = rest.replace(/(?<= )[a-z]+(_[a-z]+)+(?=[ ,;]|$)/g, (other) =>
    labels.has(other) ? `"${labels.get(other)}"` : other,
  );
  return { message: `${labels.get(name)}: ${problem}`, name };
}

/**
 * @param {string} text
 * @param {View} view
 * @returns {Promise<number>} Milliseconds.
 */
export async function parseDuration(text, view) {
  return (await call(view, "GET", "dashboard/parse", { kind: "duration", text })).answer;
}

/**
 * @param {string} text
 * @param {View} view
 * @returns {Promise<number>} Bytes.
 */
export async function parseSize(text, view) {
  return (await call(view, "GET", "dashboard/parse", { kind: "size", text })).answer;
}

/**
 * @param {string} text An age, or a time as `time` writes it. Without a zone it is in the browser's.
 * @param {View} view
 * @returns {Promise<number>} Milliseconds since the Unix epoch, at least 1.
 */
export async function parseTime(text, view) {
  const form = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:[\d:.]+))?\s*(Z|UTC)?(?:([+-])(\d\d?):?(\d\d)?)?$/;
  const [, day, clock = "00:00", utc, sign, hours, minutes = "00"] = text.match(form) ?? [];
  const zone = sign ? `${sign}${hours.padStart(2, "0")}:${minutes}` : utc ? "Z" : "";
  const ms = day
    ? Date.parse(`${day}T${clock}${zone}`)
    : now() - (await parseDuration(text, view).catch((error) => (isBadInput(error) ? NaN : Promise.reject(error))));
  if (Number.isNaN(ms)) throw new Error(`"${text}" is not an age or a time; write it like 2h or 2026-12-24 18:00`);
  return Math.max(ms, 1);
}

/**
 * @param {string} text
 * @returns {number}
 */
export function parseCount(text) {
  if (!/^(\d+|\d{1,3}(,\d{3})+)$/.test(text)) throw new Error(`"${text}" is not a whole number`);
  return Number(text.replaceAll(",", ""));
}

/**
 * @param {string} text One `name=value` on each line.
 * @returns {Record<string, string>}
 */
export function parsePairs(text) {
  const lines = text.split("\n").filter((line) => line.trim());
  return Object.fromEntries(
    lines.map((line) => {
      const at = line.indexOf("=");
      if (at < 1) throw new Error(`"${line}" is not of the form name=value`);
      return [line.slice(0, at).trim(), line.slice(at + 1).trim()];
    }),
  );
}

/**
 * @param {unknown} error
 * @returns {error is Error} False if the node could not be asked.
 */
function isBadInput(error) {
  return error instanceof ApiError ? error.status === 400 : error instanceof Error;
}
