// The audit trail of all brokers or of one tenant, and the newest log lines of one.

import { get, getIfAvailable, me, request, segment, server } from "../api.js";
import { ask } from "../dialog.js";
import { dateTime, duration, plural } from "../format.js";
import { announce, badge, button, card, changeButton, empty, h, heading, input, linkForm, muted, notice, reasonOf, saveFile, select, table, tabs, text } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../ui.js").Column} Column */

/** The most that one request returns. */
const ALL = "5000";

/** @type {Record<string, import("../ui.js").Tone>} */
const TONES = { ERROR: "bad", WARN: "warn", ok: "good", denied: "bad", failed: "warn" };

/** @param {Json} fields */
const fieldsOf = (fields) => Object.entries(fields).map(([name, value]) => [" ", h("code", { class: "field" }, h("span", { class: "muted" }, `${name}=`), value)]);

const time = text("Time", (line) => h("time", {}, dateTime(line.time)));

/** The columns of an audit record, around those that say what was done. @param {Column[]} what */
const auditColumns = (...what) => [
  time,
  text("Result", ({ result, fields }) => badge(`${result} ${fields.status ?? ""}`.trim(), TONES[result])),
  text("Role", ({ fields }) => (fields.original && fields.original !== fields.role ? `${fields.original} through ${fields.role}` : (fields.role ?? "–"))),
  ...what,
  text("From", ({ broker, fields }) => h("div", {}, fields.from ?? "–", broker && h("div", { class: "muted" }, `to ${broker}`))),
];

const CHANGE_COLUMNS = auditColumns(text("Action", ({ message, fields }) =>
  h("div", { class: "wrap" }, fields.method ? [h("code", {}, `${fields.method} ${fields.path}`), fields.change && h("div", { class: "muted" }, fields.change)] : [message, fieldsOf(fields)])));

const ACCESS_COLUMNS = auditColumns(text("Event", ({ message, fields }) =>
  h("div", { class: "wrap" }, message, fieldsOf(Object.fromEntries(Object.entries(fields).filter(([name]) => !["role", "original", "from", "status"].includes(name)))))));

const VIEW_COLUMNS = auditColumns(
  text("Topic", ({ message, fields }) => h("div", { class: "wrap" }, fields.count ? `${message}: ${fields.count}` : fields.topic || "–")),
  text("Messages", ({ fields }) => fields.messages ?? (fields.method === "POST" ? "query" : fields.path?.startsWith("/ws/") ? "live" : "–")));

/** @type {Column[]} */
const LOG_COLUMNS = [
  time,
  text("Level", ({ level }) => badge(level.toLowerCase(), TONES[level])),
  text("Target", ({ target }) => h("span", { class: "muted" }, target)),
  text("Message", ({ message, fields }) => h("div", { class: "wrap" }, message, fieldsOf(fields))),
];

/** By the value of the parameter `tab`. @type {Record<string, {path: string, columns: Column[], whenEmpty: string}>} */
const LISTS = {
  "": { path: "audit", columns: CHANGE_COLUMNS, whenEmpty: "Every administrative change appears here, also one that is refused." },
  access: { path: "audit/access", columns: ACCESS_COLUMNS, whenEmpty: "With authentication, logins and refusals in all protocols appear here." },
  views: { path: "audit/messages", columns: VIEW_COLUMNS, whenEmpty: "Every look at messages through the console or the REST API appears here, also one that is refused." },
  log: { path: "logs", columns: LOG_COLUMNS, whenEmpty: "Nothing was logged at the levels in force." },
};

/** @param {import("../ui.js").View} view */
export async function logs(view) {
  const isLog = view.param("tab") === "log";
  const { path, columns, whenEmpty } = LISTS[Object.hasOwn(LISTS, view.param("tab")) ? view.param("tab") : ""];
  const [noun, filters] = isLog ? ["line", ["filter", "level"]] : ["record", ["filter", "result", "role"]];
  const tenant = isLog ? "" : view.param("tenant", me.tenants[0] ?? "");
  const chosen = Object.fromEntries([...filters, "broker"].map((name) => [name, view.param(name)]).filter(([, value]) => value));
  const source = tenant ? `tenants/${segment(tenant)}/${path}` : path;
  const broker = view.param("broker") || (isLog ? server.broker : "");
  /** @type {string[]} */
  const brokers = (me.tenants.length === 0 ? await getIfAvailable("brokers") : null) ?? [];
  const before = view.param("before");
  const download = () => get(`${source}?${new URLSearchParams({ ...chosen, limit: ALL })}`).then(({ lines }) => {
    const rows = lines.reverse().map((/** @type {Json} */ line) => `${JSON.stringify({ ...line, time: new Date(line.time) })}\n`);
    saveFile(`hulse-${path.replace("/", "-")}.jsonl`, new Blob(rows, { type: "application/octet-stream" }));
  }, (error) => announce(reasonOf(error)));

  const list = await view.live(async () => {
    const [page, levels] = await Promise.all([get(`${source}?${new URLSearchParams({ ...chosen, ...(before && { before }) })}`), isLog && broker === server.broker && get("log-filter")]);
    const go = (/** @type {string} */ title, /** @type {string} */ to) => h("a", { class: "button", href: view.link({ before: to }) }, title);
    const nothing = page.kept > 0
      ? empty(`No ${noun} matches`, `The ${isLog ? "broker" : "audit trail"} keeps ${plural(page.kept, noun)}.`)
      : empty(tenant ? "No record matches" : `No ${noun}s yet`, whenEmpty);
    const isChanged = levels && levels.secondsLeft !== null;
    return [
      isChanged && notice("warn", `The levels are changed for ${duration(levels.secondsLeft)} more`, h("code", {}, levels.filter)),
      ...Object.entries(page.unanswered ?? {}).map(([source, why]) => notice("warn", "Records may be missing", `${source}: ${why}`)),
      card(before ? `Older ${noun}s` : `Newest ${noun}s`, [
        table(columns, page.lines, nothing),
        muted(isLog ? "The broker keeps the newest lines since its start in memory. All of them go to its standard error." : retentionOf(page)),
      ], before && go("Newest", ""), page.next !== null && go("Older", String(page.next)),
      isChanged && changeButton("Reset levels", resetLevels), levels && changeButton("Change levels", () => changeLevels(levels.filter)),
      page.lines.length > 0 && button("Download", download)),
    ];
    // A search of the audit trail may read all of it, so it is not repeated.
  }, before || tenant || (!isLog && filters.some((name) => chosen[name])) ? Infinity : undefined);

  return [
    heading("Audit and logs", [], muted(`Of ${tenant || broker || "all brokers"}`)),
    tabs(view, { "": "Changes", access: "Logins and refusals", views: "Message views", ...(me.tenants.length === 0 && { log: "Log" }) }, { before: "" }),
    linkForm(view, "Show", { before: "" }, me.tenants.length > 1 && select("Tenant", "tenant", tenant, Object.fromEntries(me.tenants.map((name) => [name, name]))), brokers.length > 1 && select("Broker", "broker", broker, Object.fromEntries([...(isLog ? [] : [["", "All"]]), ...brokers.map((id) => [id, id])])), input("Contains", "filter", { type: "search", value: view.param("filter") }), isLog
      ? select("Level", "level", view.param("level"), { "": "All", info: "Info and above", warn: "Warnings and errors", error: "Errors" })
      : [select("Result", "result", view.param("result"), { "": "All", ok: "OK", denied: "Denied", failed: "Failed" }), input("Role", "role", { value: view.param("role") })]),
    list,
  ];
}

/** @param {Json} page */
function retentionOf({ retentionSeconds, displaced }) {
  if (!retentionSeconds) return "The newest records are kept in memory until a restart. To store them, set auditTrailRetentionDays.";
  return `The retention is ${plural(retentionSeconds / 86400, "day")}.${displaced > 0 ? ` ${plural(displaced, "record")} could not be stored in time.` : ""}`;
}

/** @param {string} current */
function changeLevels(current) {
  ask("Change the log levels", "Apply", [
    muted("Give a level, and other levels for single targets, such as info,broker=debug. This applies to this broker only."),
    input("Levels", "filter", { value: current.split(",").filter((one) => !/^(zookeeper_client|object_store)=/.test(one)).join(","), required: true }),
    input("For minutes", "minutes", { type: "number", min: 1, value: 15, required: true }),
  ], async ({ filter, minutes }) => {
    await request("PUT", `log-filter?${new URLSearchParams({ filter, seconds: String(Number(minutes) * 60) })}`);
    return "The log levels are changed.";
  });
}

function resetLevels() {
  ask("Reset the log levels", "Reset", [muted("The broker returns to the levels that it started with.")], async () => {
    await request("DELETE", "log-filter");
    return "The log levels are reset.";
  });
}
