// The URL of a view: `#/queues/NAME/messages?state=dead&vhost=shop`.

/** @typedef {Record<string, string | number | boolean | null | undefined>} Params */

/** The views that show one vhost, by their first segment, with the kind of object that the second one names. */
const IN_VHOST = new Map([
  ["queues", "Queue"],
  ["schedules", "Schedule"],
  ["trace", null],
  ["routing", null],
  ["policies", null],
]);

/**
 * The URL and the user for which content was loaded. Every request, link and dialog takes the `View` of the content that
 * it belongs to. None takes its target from the browser's URL, which changes before the content does.
 */
export class View {
  /**
   * @param {string} hash
   * @param {string | null} user Null without a login.
   */
  constructor(hash, user) {
    const [path, ...search] = hash.slice(1).split("?");
    /** @readonly */
    this.hash = hash;
    /** @readonly */
    this.user = user;
    /** @readonly */
    this.path = segmentsOf(path);
    /** @readonly */
    this.params = new URLSearchParams(search.join("?"));
    /** @readonly */
    this.vhost = this.params.get("vhost") || "/";
  }

  /** @returns {string | null} Names the vhost, and the queue or schedule. Null for a view of the whole cluster. */
  subject() {
    const [first, name] = this.path;
    if (!IN_VHOST.has(first)) return null;
    const kind = IN_VHOST.get(first);
    return kind && name ? `${kind} ${name} in vhost ${this.vhost}` : `Vhost ${this.vhost}`;
  }

  /** @returns {boolean} Whether the browser is at this URL. */
  isCurrent() {
    return this.hash === location.hash;
  }

  /**
   * @param {View} other
   * @returns {boolean} Whether the two differ at most in parameters such as filters.
   */
  isSamePage(other) {
    return this.url(this.path) === other.url(other.path);
  }

  /**
   * @param {View} other
   * @returns {boolean} Whether the two are the same page, or tabs of the same queue.
   */
  isSameObject(other) {
    return this.url(this.path.slice(0, 2)) === other.url(other.path.slice(0, 2));
  }

  /**
   * @param {string[]} segments
   * @param {Params} [values]
   * @returns {string} The URL of a view, in this vhost unless `values` names one.
   */
  url(segments, values = {}) {
    const { vhost = this.vhost, ...others } = values;
    return `#/${segments.map(encodeURIComponent).join("/")}${query({ ...others, vhost: vhost !== "/" && vhost })}`;
  }

  /**
   * @param {Params} changes
   * @returns {string} The URL of this view with other parameters.
   */
  withParams(changes) {
    return this.url(this.path, { ...Object.fromEntries(this.params), ...changes });
  }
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
 * @param {string} path
 * @returns {string[]} A malformed path stays one segment, which names no view.
 */
function segmentsOf(path) {
  try {
    return path.split("/").filter(Boolean).map(decodeURIComponent);
  } catch {
    return [path];
  }
}
