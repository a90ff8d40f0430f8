// The console's frame: navigation, signing in, errors, and the refreshing of live regions.
//
// A page is a function from a `View` (see ui.js) to its content. All of its state is in the link after the `#`.

import { DEMO_TOPIC, allowedPages } from "./allowed.js";
import { ApiError, get, getIfAvailable, learnWhoAmI, me, server, session, typedTopic } from "./api.js";
import { clock } from "./format.js";
import { goToProvider, providerName, returnFromProvider } from "./openid.js";
import { access } from "./pages/access.js";
import { amqp } from "./pages/amqp.js";
import { bookie } from "./pages/bookie.js";
import { bookies, brokers } from "./pages/cluster.js";
import { functions } from "./pages/functions.js";
import { group, groups } from "./pages/groups.js";
import { iot } from "./pages/iot.js";
import { logs } from "./pages/logs.js";
import { mqtt } from "./pages/mqtt.js";
import { overview } from "./pages/overview.js";
import { query } from "./pages/query.js";
import { replication } from "./pages/replication.js";
import { subject, subjects } from "./pages/subjects.js";
import { subscription } from "./pages/subscription.js";
import { namespace, tenants } from "./pages/tenants.js";
import { topic } from "./pages/topic.js";
import { topics } from "./pages/topics.js";
import { traces } from "./pages/traces.js";
import { transactions } from "./pages/transactions.js";
import { announce, badge, button, h, heading, href, input, link, muted, notice, patch, reasonOf, stack, svg, valuesOf } from "./ui.js";

/** @typedef {import("./ui.js").View} View */
/** @typedef {import("./ui.js").Child} Child */

/** @type {Record<string, (view: View) => Promise<Child>>} */
const PAGES = { "": overview, topics, topic, subscription, subjects, subject, traces, tenants, namespace, query, iot, functions, groups, group, mqtt, amqp, transactions, replication, brokers, bookies, bookie, access, logs };

/** The title, the pages and the icon of each item of the navigation. The item leads to its first page. */
const NAVIGATION = /** @type {[string, string[], string][]} */ ([
  ["Overview", [""], "M2 12h5l3-8 4 16 3-8h5"],
  ["Topics", ["topics", "topic", "subscription"], "M4 6h16M4 12h16M4 18h10"],
  ["Subjects", ["subjects", "subject"], "M9 4H8a2 2 0 00-2 2v4l-2 2 2 2v4a2 2 0 002 2h1M15 4h1a2 2 0 012 2v4l2 2-2 2v4a2 2 0 01-2 2h-1"],
  ["Traces", ["traces"], "M3 6h11M7 12h10M13 18h8"],
  ["Tenants", ["tenants", "namespace"], "M3 5h7l2 3h9v11H3z"],
  ["Query", ["query"], "M4 7l5 5-5 5M12 18h8"],
  ["IoT", ["iot"], "M12 11v9M8.5 14a5 5 0 117 0M5.5 17a9 9 0 1113 0"],
  ["Functions", ["functions"], "M8 7l-5 5 5 5M16 7l5 5-5 5"],
  ["Kafka groups", ["groups", "group"], "M3 20v-2a4 4 0 014-4h4a4 4 0 014 4v2M9 4a3 3 0 100 6 3 3 0 000-6M17 5a3 3 0 010 5M21 20v-2a4 4 0 00-3-4"],
  ["MQTT", ["mqtt"], "M4 19h1M4 12a8 8 0 018 8M4 5a15 15 0 0115 15"],
  ["AMQP", ["amqp"], "M3 12h7l4-6h7M10 12h11M10 12l4 6h7"],
  ["Transactions", ["transactions"], "M12 3a9 9 0 100 18 9 9 0 000-18M8 12l3 3 5-6"],
  ["Replication", ["replication"], "M4 8h16l-4-4M20 16H4l4 4"],
  ["Brokers", ["brokers"], "M3 4h18v6H3zM3 14h18v6H3zM7 7h1M7 17h1"],
  ["Bookies", ["bookies", "bookie"], "M4 6c0-4 16-4 16 0s-16 4-16 0v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0"],
  ["Access", ["access"], "M5 11h14v10H5zM8 11V7a4 4 0 018 0v4"],
  ["Audit and logs", ["logs"], "M6 3h9l4 4v14H6zM10 12h5M10 16h5"],
]);

const REFRESH_MS = 5000;
const THEME = "hulse.theme";

const element = (/** @type {string} */ selector) => /** @type {HTMLElement} */ (document.querySelector(selector));
const main = element("main");

/** Aborted when the user leaves the page that is shown. */
let visit = new AbortController();
let isSignedOut = false;
/** Whether the user has chosen to sign out, perhaps to come back as somebody else. */
let hasLeft = false;
/** @type {Record<string, boolean>} */
let mayOpen = {};
/** The host of the OpenID Connect provider. @type {string | null} */
let provider = null;

function currentLink() {
  const [page, ...rest] = location.hash.replace(/^#\/?/, "").split("?");
  return { page, params: new URLSearchParams(rest.join("?")) };
}

async function showPage() {
  visit.abort();
  visit = new AbortController();
  const { signal } = visit;
  const { page, params } = currentLink();
  /** @type {View} */
  const view = {
    param: (name, otherwise = "") => currentLink().params.get(name) || otherwise,
    link: (changes) => href(page, { ...Object.fromEntries(currentLink().params), ...changes }),
    live: (render, everyMs = REFRESH_MS) => live(render, everyMs, signal),
    signal,
  };
  main.setAttribute("aria-busy", "true");
  let content;
  try {
    if (!server.isKnown) {
      const [offers, pages] = await Promise.all([get("console"), allowedPages(), learnWhoAmI()]);
      // The administrator of a tenant sees its part of these pages.
      if (me.tenants.length > 0) Object.assign(pages, { "": true, tenants: true, logs: true });
      pages.iot &&= Boolean(await getIfAvailable(DEMO_TOPIC));
      Object.assign(server, offers, { isKnown: true });
      mayOpen = pages;
    }
    // A role without an overview starts with the topics.
    if (page === "" && !mayOpen[page]) return signal.aborted ? undefined : location.replace(href("topics"));
    content = Object.hasOwn(PAGES, page) ? await PAGES[page](view) : [heading("No such page"), link("Go to the overview", "")];
  } catch (error) {
    if (is(error, "unauthenticated")) return signal.aborted ? undefined : showSignIn();
    if (is(error, "unreachable") || is(error, "unavailable")) setTimeout(() => signal.aborted || showPage(), REFRESH_MS);
    content = [heading("This page cannot be shown"), await explain(error, params)];
  }
  if (signal.aborted) return;
  isSignedOut = false;
  showFrame();
  main.replaceChildren(stack(content));
  main.removeAttribute("aria-busy");
  document.title = `${main.querySelector("h1")?.textContent} · Hulse`;
  main.focus({ preventScroll: true });
}

/** What the server offers can depend on who asks. */
function showPageAfresh() {
  server.isKnown = false;
  dispatchEvent(new Event("sessionchanged"));
  document.querySelector("dialog")?.close();
  return showPage();
}

/** @param {() => Promise<Child>} render @param {number} everyMs @param {AbortSignal} signal */
async function live(render, everyMs, signal) {
  const region = stack(await render());
  let [updated, isStale, timer, newest] = [Date.now(), false, 0, 0];
  const refresh = async () => {
    clearTimeout(timer);
    if (signal.aborted || document.hidden) return;
    const turn = ++newest;
    const isCurrent = () => turn === newest && !signal.aborted;
    try {
      const content = await render();
      if (!isCurrent()) return;
      patch(region, stack(content));
      if (isStale) announce("Connected again.");
      [updated, isStale] = [Date.now(), false];
    } catch (error) {
      if (!isCurrent()) return;
      if (is(error, "unauthenticated")) return showSignIn();
      // A broker that starts, stops or hands a topic over answers with 503 for a moment.
      const isPassing = is(error, "unreachable") || is(error, "unavailable");
      isStale ||= isPassing;
      if (isPassing) announce(`Reconnecting. The figures are from ${clock(updated)}. ${reasonOf(error)}`, REFRESH_MS + 35_000);
      else patch(region, stack(await explain(error, currentLink().params)));
    }
    const wait = isStale ? Math.min(everyMs, REFRESH_MS) : everyMs;
    if (isCurrent() && Number.isFinite(wait)) timer = setTimeout(refresh, wait);
  };
  // Rates need two samples, so the second comes early.
  if (Number.isFinite(everyMs)) timer = setTimeout(refresh, 1000);
  addEventListener("changed", refresh, { signal });
  document.addEventListener("visibilitychange", refresh, { signal });
  return region;
}

/** @param {unknown} error @param {ApiError["kind"]} kind */
const is = (error, kind) => error instanceof ApiError && error.kind === kind;

/** @param {unknown} error @param {URLSearchParams} params */
async function explain(error, params) {
  if (is(error, "denied")) {
    return notice("warn", "Your role lacks a permission", `${reasonOf(error)}. You can `, link("open a namespace", "topics"), " that you have access to.");
  }
  if (is(error, "elsewhere")) {
    const url = await ownerUrl(params);
    const there = url ? h("a", { href: `${url}/console/${location.hash}` }, `Open this page at ${url}`) : link("See all brokers", "brokers");
    return notice("warn", "Another broker serves this", "The console talks only to the broker that you opened it on. ", there);
  }
  return notice("bad", is(error, "missing") ? "Not found" : "The request failed", reasonOf(error));
}

/** The web address of the broker that owns the page's topic, if it is known. @param {URLSearchParams} params */
async function ownerUrl(params) {
  const name = params.get("topic");
  const owner = name && (await getIfAvailable(`/lookup/v2/topic/${(await typedTopic(name)).path}`).catch(() => null));
  const url = location.protocol === "https:" ? owner?.httpUrlTls : owner?.httpUrl;
  return /^https?:\/\//.test(url) ? url : undefined;
}

/** @param {string} title Of an item of the navigation. */
const isOffered = (title) => ({
  Query: server.sql && !server.hidesPayloads,
  IoT: !server.hidesPayloads,
  Subjects: server.protocols.includes("Kafka"),
  "Kafka groups": server.protocols.includes("Kafka"),
  MQTT: server.protocols.includes("MQTT"),
  AMQP: server.protocols.includes("AMQP"),
})[title] ?? true;

function showFrame() {
  const { page } = currentLink();
  const items = isSignedOut ? [] : NAVIGATION.filter(([title, [first]]) => mayOpen[first] !== false && isOffered(title)).map(([title, pages, icon]) =>
    h("a", { href: href(pages[0]), "aria-current": pages.includes(page) && "page" },
      svg("svg", { viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d: icon })), title));
  patch(element("header nav"), h("nav", { "aria-label": "Pages" }, items));
  const signOut = () => {
    // Pages clean up when they are left, for which they still need the session.
    visit.abort();
    hasLeft = true;
    session.end().then(showPageAfresh);
  };
  const account = session.csrf() ? button("Sign out", signOut) : [badge("Open without signing in", "warn"), button(provider ? "Sign in" : "Use a token", () => showSignIn())];
  patch(element("#session"), h("div", { id: "session" }, server.readOnly && badge("Read-only"), button("Light or dark", switchTheme), !isSignedOut && account));
}

/** @param {string} [problem] Why the last attempt has failed. */
function showSignIn(problem) {
  visit.abort();
  document.querySelector("dialog")?.close();
  const failure = h("div", { role: "alert" });
  const fail = (/** @type {string} */ reason) => {
    failure.replaceChildren(h("p", { class: "notice bad" }, reason));
    form.querySelector("input")?.focus();
  };
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const { token, user, password } = valuesOf(form);
    const given = token.trim();
    if (!given && user.trim()) {
      const refused = (/** @type {unknown} */ error) => fail(is(error, "unauthenticated") ? "The name or the password is wrong." : reasonOf(error));
      return session.start(password, user.trim()).then(showPageAfresh, refused);
    }
    if (!/^[!-~]+$/.test(given)) return fail("Paste a token. It is one word of letters, digits and punctuation.");
    await session.start(given).then(showPageAfresh, (error) => fail(reasonOf(error)));
  };
  const form = h("form", { class: "card stack sign-in", onsubmit },
    h("h1", {}, "Sign in"),
    muted(!provider && "Use the same token as your clients. ", "The console can do only what your role may do, and keeps you signed in for at most 12 hours."),
    provider && [button(`Sign in with ${provider}`, () => goToProvider(hasLeft).catch((error) => fail(reasonOf(error))), "primary"), muted("Or use the same token as your clients.")],
    input("Token", "token", { type: "password" }), muted("Or sign in as a user."),
    input("User name", "user", { autocomplete: "username" }), input("Password", "password", { type: "password", autocomplete: "current-password" }),
    failure, h("button", { class: !provider && "primary" }, "Sign in"));
  main.replaceChildren(form);
  main.removeAttribute("aria-busy");
  document.title = "Sign in · Hulse";
  if (problem || session.csrf()) fail(problem ?? "The session has ended. Sign in again.");
  session.forget();
  // A link can lead on with the anonymous role.
  server.isKnown = false;
  isSignedOut = true;
  showFrame();
  form.querySelector(provider ? "button" : "input")?.focus();
}

function switchTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem(THEME, dataset.theme);
}

// A narrow screen shows the navigation only on request.
const menu = element("#menu");
menu.onclick = () => (menu.ariaExpanded = String(menu.ariaExpanded !== "true"));
element("header").addEventListener("click", ({ target }) => target !== menu && (menu.ariaExpanded = "false"));
document.documentElement.dataset.theme = localStorage.getItem(THEME) ?? "";
addEventListener("hashchange", () => {
  document.querySelector("dialog")?.close();
  scrollTo(0, 0);
  showPage();
});
session.onChange(showPageAfresh);
// A page that only has WebSockets sends no request that would renew the session.
setInterval(() => document.hidden || session.renewIfDue().catch(() => null), REFRESH_MS);
providerName().then((name) => (provider = name)).then(returnFromProvider).then(showPage, (error) => showSignIn(reasonOf(error)));
