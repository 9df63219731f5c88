// The URL of a view: `#/queues/NAME/messages?state=dead&vhost=shop`.

/** @typedef {Record<string, string | number | boolean | null | undefined>} Params */

/** @returns {URLSearchParams} The parameters of the current view. */
export function params() {
  return new URLSearchParams(location.hash.split("?").slice(1).join("?"));
}

/** @returns {string[]} The path of the current view. Throws if it is malformed. */
export function path() {
  return location.hash.slice(1).split("?")[0].split("/").filter(Boolean).map(decodeURIComponent);
}

/** @returns {string} */
export function vhost() {
  return params().get("vhost") ?? "/";
}

/**
 * @param {Params} values Empty ones are left out.
 * @returns {string} A query with its `?`, or nothing.
 */
export function query(values) {
  const given = Object.entries(values).filter(([, value]) => value || value === 0);
  return given.length ? `?${new URLSearchParams(given.map(([name, value]) => [name, String(value)]))}` : "";
}

/**
 * @param {string[]} segments
 * @param {Params} [values]
 * @returns {string} The URL of a view, in the current vhost unless `values` names one.
 */
export function url(segments, values = {}) {
  const { vhost: chosen = vhost(), ...others } = values;
  return `#/${segments.map(encodeURIComponent).join("/")}${query({ ...others, vhost: chosen !== "/" && chosen })}`;
}

/**
 * @param {Params} changes
 * @returns {string} The URL of the current view with other parameters.
 */
export function withParams(changes) {
  return url(path(), { ...Object.fromEntries(params()), ...changes });
}
