// The MQTT clients and sessions of the cluster, and the retained messages of a namespace.

import { get, me, namespacePath, request, server, someNamespaces } from "../api.js";
import { bytesOf, decode, indent } from "../decode.js";
import { ask, askDestructive, show } from "../dialog.js";
import { ago, bytes, count, dateTime } from "../format.js";
import { announce, badge, button, card, changeButton, changeColumn, empty, facts, h, heading, input, lateRegion, linkForm, listTable, muted, namespaceInput, number, reasonOf, row, tabs, text, topicLink } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../ui.js").View} View */

const sessionColumns = [
  text("Client id", (one) => button(one.clientId, () => inspect(one))),
  text("Role", (one) => one.role ?? "–"),
  text("State", (one) => (one.connected ? badge("connected", "good") : badge(`left ${ago(one.disconnectedAt)}`))),
  text("Address", (one) => one.address ?? "–"),
  text("Subscribes to", (one) => filtersOf(one, 3)),
  text("Publishes to", (one) => topicsOf(one, 3)),
];

/** The clients of one topic. Its statistics lack those that share a reader. Every session is asked, so it refreshes rarely.
 * @param {View} view @param {string} topic */
export function mqttClientsOf(view, topic) {
  return server.protocols.includes("MQTT") && lateRegion(view, async () => {
    const list = await get(`mqtt/sessions?${new URLSearchParams({ topic, limit: "20" })}`);
    return list.items.length > 0 && card("MQTT clients", listTable(sessionColumns, list));
  }, 60_000);
}

/** @param {View} view */
export async function mqtt(view) {
  if (!server.protocols.includes("MQTT")) return [heading("MQTT"), empty("MQTT is off", "Start the server with --mqtt, or set mqttListeners.")];
  const content = await (view.param("tab") === "retained" ? retained(view) : sessions(view, view.param("tab") !== "sessions"));
  return [heading("MQTT"), tabs(view, { "": "Clients", sessions: "Sessions", retained: "Retained messages" }, { filter: "" }), content];
}

/** @param {View} view @param {boolean} isOnlyConnected */
async function sessions(view, isOnlyConnected) {
  const filter = view.param("filter");
  const list = await view.live(async () => card(isOnlyConnected ? "Connected clients" : "All sessions", listTable([
    ...sessionColumns,
    ...(isOnlyConnected ? [] : [number("Backlog", (one) => (typeof one.backlog === "number" ? count(one.backlog) : "–"))]),
    ...changeColumn((one) => (isOnlyConnected ? changeButton("Disconnect", () => disconnect(one)) : changeButton("Delete", () => remove(one), "danger"))),
  ], await get(`mqtt/sessions?${new URLSearchParams({ filter, connected: isOnlyConnected ? "true" : "" })}`),
  empty(filter ? "No client id matches" : isOnlyConnected ? "No client is connected" : "No sessions", "Super-users see all clients. The admins of a tenant see those that use only its topics."))));
  return [linkForm(view, "Show", {}, input("Client id contains", "filter", { type: "search", value: filter })), list];
}

/** @param {Node[]} shown @param {number} total */
const lines = (shown, total) => (total === 0 ? "–" : [shown.map((one) => h("div", {}, one)), total > shown.length && muted("and more")]);

/** @param {{filters: string[], filterCount: number}} session @param {number} [limit] */
const filtersOf = ({ filters, filterCount }, limit) => lines(filters.slice(0, limit).map((filter) => h("code", {}, filter)), filterCount);

/** @param {{publishesTo: string[]}} session @param {number} [limit] */
const topicsOf = ({ publishesTo }, limit) => lines(publishesTo.slice(0, limit).map((topic) => topicLink(topic)), publishesTo.length);

/** @param {Json} session */
const queryOf = ({ clientId, role }) => new URLSearchParams({ clientId, role: role ?? "" });

/** @param {Json} session */
function inspect(session) {
  show(`Client ${session.clientId}`, (close) => [facts({
    Protocol: session.connected && `MQTT ${session.version}`,
    Broker: session.broker,
    Session: session.persistent ? "Outlasts its connection" : "Ends with its connection",
    Expires: !session.connected && (session.expiresAt ? dateTime(session.expiresAt) : "never"),
    Will: session.will ?? "none",
    "Subscribes to": filtersOf(session),
    "Publishes to": topicsOf(session),
    "Subscription on its topics": session.filterCount > 0 && !session.routed && h("code", {}, session.subscription),
  }), row(button("Close", close))]);
}

/** @param {Json} session */
function disconnect(session) {
  ask(`Disconnect ${session.clientId}`, "Disconnect", [muted("Its will is published, and a stored session stays. The client can connect again unless you revoke its permissions.")], async () => {
    await request("DELETE", `mqtt/connection?${queryOf(session)}`);
    return `${session.clientId} is disconnected.`;
  });
}

/** @param {Json} session */
function remove(session) {
  askDestructive("Delete session", session.clientId, "The client is disconnected, and loses its subscriptions and the messages that wait for it.", [], async () => {
    await request("DELETE", `mqtt/session?${queryOf(session)}`);
    return `The session of ${session.clientId} is deleted.`;
  });
}

/** @param {View} view */
async function retained(view) {
  const known = await someNamespaces();
  const [namespace, filter] = [view.param("namespace", me.namespace), view.param("filter")];
  const root = `mqtt/retained/${namespacePath(namespace)}`;
  const pathOf = (/** @type {string} */ name) => `${root}/message?${new URLSearchParams({ name })}`;
  const showValue = (/** @type {string} */ name) => get(pathOf(name)).then(({ value, base64 }) => {
    const decoded = decode(base64 ? bytesOf(value) : new TextEncoder().encode(value), null);
    show(`Retained on ${name}`, (close) => [row(button("Close", close)), decoded.isCut && muted("Only the beginning is shown."), h("pre", {}, indent(decoded.text))]);
  }, (error) => announce(reasonOf(error)));
  const clear = (/** @type {string} */ name) => askDestructive("Delete retained message", name, "New subscribers no longer get it. Nothing is published.", [], async () => {
    await request("DELETE", pathOf(name));
    return `${name} has no retained message.`;
  });
  const list = await view.live(async () => card(`Retained in ${namespace}`, listTable([
    text("Name", ({ name, topic }) => (topic ? topicLink(topic, name) : name)),
    text("Published", (one) => h("time", {}, dateTime(one.publishedAt))),
    text("Expires", (one) => (one.expiresAt ? h("time", {}, dateTime(one.expiresAt)) : "never")),
    number("Size", (one) => bytes(one.bytes)),
    ...(server.hidesPayloads ? [] : [number("Value", ({ name }) => button("View", () => showValue(name)))]),
    ...changeColumn(({ name }) => changeButton("Delete", () => clear(name), "danger")),
  ], await get(`${root}?${new URLSearchParams({ filter })}`), empty("No retained messages", "The newest message with the retain flag is kept for each name."))))
    // The form stays, so that the namespace or the filter can be corrected.
    .catch((error) => (["denied", "refused", "missing"].includes(error.kind) ? empty("They cannot be listed", reasonOf(error)) : Promise.reject(error)));
  return [linkForm(view, "Show", {}, namespaceInput(namespace, known), input("MQTT filter", "filter", { value: filter, placeholder: "#" })), list];
}
