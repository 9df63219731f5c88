// The frame of the dashboard: navigation, the login, and the loop that keeps the current view up to date.
//
// The content of a view comes from an async function that takes the `View`, loads its data and returns its elements.

import { closeDialog, dismiss, dismissOnLeaving, errorText, refresh } from "./actions.js";
import { ApiError, currentNode, get, loadNodes, logIn, logOut, user } from "./api.js";
import { byId, h, update } from "./dom.js";
import { duration } from "./format.js";
import { loadProviders, providers, signIn } from "./provider-login.js";
import { View } from "./route.js";
import { usersView, vhostsView } from "./views/access.js";
import { connectionsView, connectionView } from "./views/connections.js";
import { definitionsView } from "./views/definitions.js";
import { eventsView } from "./views/events.js";
import { overviewView } from "./views/overview.js";
import { policiesView } from "./views/policies.js";
import { queueView } from "./views/queue.js";
import { queuesView } from "./views/queues.js";
import { routingView } from "./views/routing.js";
import { schedulesView, scheduleView } from "./views/schedules.js";
import { loadSettings } from "./views/settings.js";
import { traceView } from "./views/trace.js";
import { alert, badge, button, formValues, input, link, note, tabs } from "./widgets.js";

/** @typedef {import("./dom.js").Child} Child */

const REFRESH_EVERY_MS = 2_000;
/** The pause is at least this multiple of the loading time, so that a costly view does not load the node. */
const PAUSE_FACTOR = 5;
/** Data is stale when a refresh has failed, or has taken this long. */
const STALE_AFTER_MS = 3_000;
/** The node reads all users to say whether authentication is on, so it is asked less often. */
const AUTH_EVERY_MS = 20_000;

/** @type {[segment: string, title: string, content: (view: View, ...rest: string[]) => Promise<Child[]>][]} */
const VIEWS = [
  ["", "Overview", overviewView],
  ["queues", "Queues", (view, name, tab, id) => (name ? queueView(view, name, tab, id) : queuesView(view))],
  ["schedules", "Schedules", (view, name) => (name ? scheduleView(view, name) : schedulesView(view))],
  ["trace", "Trace", traceView],
  ["routing", "Routing", routingView],
  ["policies", "Policies", policiesView],
  ["connections", "Connections", (view, id) => (id ? connectionView(view, id) : connectionsView(view))],
  ["events", "Events", eventsView],
  ["users", "Users", usersView],
  ["vhosts", "Vhosts", vhostsView],
  ["definitions", "Definitions", definitionsView],
];

const main = byId("view");
/** @type {string[]} */
let vhosts = [];
let isAuthOff = false;
/** @type {string | false} Why the sign-in through a provider failed. */
let signInFailure = false;
let authAskedAtMs = 0;
/** Numbers the refreshes. Only the latest may change the page. */
let generation = 0;
let timer = 0;
let updatedAtMs = Date.now();
let isStale = false;
/** The view that the content of `main` belongs to. */
let shown = currentView();

/** @returns {View} */
function currentView() {
  return new View(location.hash, user());
}

/** @returns {Promise<void>} */
async function load() {
  const [own, startedMs, view] = [++generation, Date.now(), currentView()];
  markOutdated(view);
  showHeader();
  clearTimeout(timer);
  timer = setTimeout(() => setStale("The cluster has not answered yet."), STALE_AFTER_MS);
  const [content, error] = await loadView(view).then(
    (children) => [children, null],
    (failure) => [null, failure],
  );
  if (own !== generation) return;
  clearTimeout(timer);
  const status = error instanceof ApiError ? error.status : 400;
  if (content) {
    show(view, content);
    loadVhosts(view);
    loadAuth(view);
  } else if (status === 401) {
    // Polling with a wrong password would get this address throttled.
    const failure = user() === null ? signInFailure : errorText(error);
    signInFailure = false;
    logOut();
    closeDialog();
    dismiss();
    vhosts = [];
    isAuthOff = false;
    show(currentView(), [loginForm(failure)]);
    return;
  } else if (status >= 400 && status < 429) {
    show(view, [alert("warning", errorText(error))]);
    loadVhosts(view);
  } else {
    if (shown.hash !== view.hash) render(view, [note("This view could not be loaded yet.")]);
    setStale(errorText(error));
  }
  const pauseMs = Math.max(REFRESH_EVERY_MS, content ? PAUSE_FACTOR * (Date.now() - startedMs) : 0);
  timer = setTimeout(() => (document.hidden ? setStale("The tab is hidden.") : load()), Math.min(pauseMs, 20_000));
}

/**
 * @param {View} view
 * @returns {Promise<Child[]>}
 */
async function loadView(view) {
  const [first = "", ...rest] = view.path;
  const found = VIEWS.find(([segment]) => segment === first);
  if (!found) throw new Error("There is no such page");
  document.title = [rest[0], found[1], "Quorate"].filter(Boolean).join(" · ");
  return found[2](view, ...rest);
}

/**
 * @param {View} view
 * @returns {Promise<void>}
 */
async function loadVhosts(view) {
  /** @type {{ vhosts: { name: string }[] } | null} */
  const answer = await get(view, ["vhosts"]).catch(() => null);
  if (view.user !== user()) return;
  vhosts = answer?.vhosts.map(({ name }) => name) ?? vhosts;
  // A user who has no access to `/` starts in a vhost of their own.
  if (view.isCurrent() && view.vhost === "/" && vhosts.length && !vhosts.includes("/")) {
    location.replace(view.url(view.path, { vhost: vhosts[0] }));
  }
  showHeader();
}

/**
 * @param {View} view
 * @returns {Promise<void>}
 */
async function loadAuth(view) {
  if (Date.now() - authAskedAtMs < AUTH_EVERY_MS) return;
  authAskedAtMs = Date.now();
  /** @type {{ enabled: boolean } | null} Only an administrator may ask, and without authentication everyone is one. */
  const answer = await get(view, ["auth"]).catch(() => null);
  if (answer) isAuthOff = !answer.enabled;
  showHeader();
}

/**
 * @param {View} view
 * @param {Child[]} content
 */
function show(view, content) {
  render(view, content);
  updatedAtMs = Date.now();
  setStale(null);
}

/**
 * @param {View} view
 * @param {Child[]} content
 */
function render(view, content) {
  const previous = shown;
  shown = view;
  markOutdated(view);
  if (!view.isSamePage(previous)) {
    // No selection or input passes to another queue or vhost.
    main.replaceChildren();
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  update(main, content);
  if (view.hash !== previous.hash) {
    // The filters follow the URL, as after the back button, unless the user is typing in them.
    for (const form of main.querySelectorAll("form")) if (!form.matches(":focus-within")) form.reset();
  }
}

/**
 * Until the wanted view has loaded, another page takes no input. The same page keeps its filters usable.
 * @param {View} wanted
 */
function markOutdated(wanted) {
  main.inert = !shown.isSamePage(wanted);
  main.ariaBusy = String(shown.hash !== wanted.hash);
}

/** @param {string | null} cause Null: the data is current. */
function setStale(cause) {
  isStale = cause !== null;
  const since = duration(Date.now() - updatedAtMs, 1);
  update(byId("stale"), [isStale && alert("warning", `This data is stale: it is ${since} old. ${cause} Retrying.`)]);
  main.classList.toggle("stale", isStale);
  showHeader();
}

function showHeader() {
  const view = currentView();
  const [current = ""] = view.path;
  const options = vhosts.includes(view.vhost) ? vhosts : [view.vhost, ...vhosts];
  /** @param {Event} event */
  const onchange = (event) => location.assign(view.url([current], formValues(event)));
  const chooser = input({ name: "vhost", label: "Vhost", options, value: view.vhost });
  const leave = () => {
    logOut();
    location.reload();
  };
  update(byId("header"), [
    h("strong", {}, "Quorate"),
    tabs(
      "Main",
      VIEWS.map(([segment, title]) => [title, view.url([segment]), segment === current]),
    ),
    h(
      "div",
      { class: "row" },
      options.length > 1 && h("form", { key: view.vhost, onchange }, chooser),
      isAuthOff && link(view, badge("authentication off", "warning"), ["users"]),
      h(
        "span",
        { id: "live", title: `Data from ${currentNode()}` },
        isStale ? badge("stale", "warning") : badge("live", "good"),
      ),
      user() !== null && button(`Log out ${user()}`, leave),
    ),
  ]);
}

/**
 * @param {string | false} failure
 * @returns {HTMLElement}
 */
function loginForm(failure) {
  /** @param {unknown} error */
  const showFailure = (error) => show(currentView(), [loginForm(`The sign-in failed: ${errorText(error)}`)]);
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const { name, password } = formValues(event);
    logIn(name.trim(), password);
    dismiss();
    refresh();
  };
  const fields = [
    input({ name: "name", label: "User", autocomplete: "username" }),
    input({
      name: "password",
      label: "Password or token",
      type: "password",
      required: true,
      autocomplete: "current-password",
    }),
  ];
  const form = h(
    "form",
    { onsubmit },
    h("div", { class: "fields" }, fields),
    h("button", { type: "submit" }, "Log in"),
  );
  return h(
    "section",
    { class: "login", key: "login" },
    h("h1", {}, "Log in"),
    failure && alert("danger", failure),
    providers.map((provider) =>
      isSecureContext
        ? h(
            "p",
            {},
            button(`Sign in with ${provider.issuer}`, () => signIn(provider).catch(showFailure)),
          )
        : note(`To sign in with ${provider.issuer}, open the dashboard over HTTPS.`),
    ),
    form,
  );
}

addEventListener("hashchange", () => {
  closeDialog();
  dismissOnLeaving(currentView());
  load();
});
addEventListener("refresh", load);
addEventListener("visibilitychange", () => document.hidden || load());
addEventListener("keydown", (event) => {
  const search = main.querySelector("input:not([type=checkbox])");
  if (event.key === "/" && search instanceof HTMLElement && !document.querySelector("input:focus, dialog")) {
    event.preventDefault();
    search.focus();
  }
});
showHeader();
update(main, [note("Loading…")]);
const signedIn = loadProviders().then((failure) => {
  signInFailure = failure;
});
Promise.allSettled([loadNodes(), loadSettings(), signedIn]).then(load);
