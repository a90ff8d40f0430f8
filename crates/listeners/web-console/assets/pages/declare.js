// The dialogs that change an AMQP virtual host, through RabbitMQ's management API.

import { parseExact, request, segment } from "../api.js";
import { ask, askDestructive } from "../dialog.js";
import { checkbox, href, input, muted, pairsOf, select, textArea } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */

/** The name under which the API knows the exchange without a name. */
export const DEFAULT_EXCHANGE = "amq.default";

/** @param {string[]} parts */
const path = (...parts) => `/api/${parts.map(segment).join("/")}`;

/** @param {string[]} names */
const choices = (...names) => Object.fromEntries(names.map((name) => [name, name]));

/** @param {string} label @param {string} example */
const tableField = (label, example) => [
  textArea(`${label}, one name=value per line`, "table", 2, example),
  muted("Numbers, true and false keep their type. Put them in double quotes to make them text."),
];

/** @param {string} lines */
const tableOf = (lines) => Object.fromEntries(pairsOf(lines).map(([name, value]) => [name.trim(), typed(value.trim())]));

/** A number that would be rounded, here or in a field table, stays text. @param {string} text */
function typed(text) {
  try {
    const value = parseExact(text);
    if (typeof value === "bigint") return BigInt.asIntN(64, value) === value ? value : text;
    return typeof value === "number" && String(value) !== text ? text : value;
  } catch {
    return text;
  }
}

/** @param {string} vhost @param {"queue" | "exchange"} kind */
export function declare(vhost, kind) {
  const isQueue = kind === "queue";
  ask(`Declare ${kind}`, "Declare", [
    input("Name", "name", { required: true }),
    select("Type", "type", "", isQueue ? { "": "default", ...choices("classic", "quorum") } : choices("direct", "topic", "fanout", "headers", "x-consistent-hash", "x-delayed-message")),
    checkbox("Durable", "durable", true),
    checkbox(`Delete it when its last ${isQueue ? "consumer" : "binding"} is gone`, "autoDelete"),
    !isQueue && checkbox("Internal: only other exchanges publish to it", "internal"),
    tableField("Arguments", isQueue ? "x-message-ttl=60000" : "alternate-exchange=unrouted"),
  ], async ({ name, type, durable, autoDelete, internal, table }) => {
    const body = { type, durable: Boolean(durable), auto_delete: Boolean(autoDelete), internal: Boolean(internal), arguments: tableOf(table) };
    const { status } = await request("PUT", path(`${kind}s`, vhost, name), body);
    location.hash = href("amqp", { vhost, [kind]: name });
    return status === 201 ? `${name} is declared.` : `${name} exists already.`;
  });
}

/** @param {string} vhost @param {{exchange?: string, queue?: string}} known */
export function bind(vhost, known) {
  ask("Add a binding", "Bind", [
    input("From exchange", "source", { required: true, value: known.exchange }),
    select("To", "kind", "q", { q: "A queue", e: "An exchange" }),
    input("With the name", "destination", { required: true, value: known.queue }),
    input("Routing key", "key"),
    tableField("Arguments", "x-match=all"),
  ], async ({ source, kind, destination, key, table }) => {
    await request("POST", path("bindings", vhost, "e", source, kind, destination), { routing_key: key, arguments: tableOf(table) });
    return `${destination} is bound to ${source}.`;
  });
}

/** @param {Json} binding */
export function unbind({ vhost, source, destination, destination_type: kind, routing_key: key, properties_key: id }) {
  ask("Remove the binding", "Unbind", [muted(`${source} will no longer route to ${destination} by the key "${key}".`)], async () => {
    await request("DELETE", path("bindings", vhost, "e", source, kind[0], destination, id));
    return "The binding is removed.";
  });
}

/** @param {string} vhost @param {{exchange?: string, queue?: string}} to */
export function publish(vhost, { exchange = DEFAULT_EXCHANGE, queue }) {
  ask(`Publish to ${queue ?? exchange}`, "Publish", [
    !queue && input("Routing key", "key"),
    textArea("Payload", "payload", 5),
    tableField("Headers", "region=eu"),
    textArea("Properties, one name=value per line", "properties", 2, "content_type=application/json"),
  ], async ({ key, payload, table, properties }) => {
    const all = { delivery_mode: 2, ...Object.fromEntries(pairsOf(properties)), headers: table.trim() ? tableOf(table) : null };
    const response = await request("POST", path("exchanges", vhost, exchange, "publish"), { routing_key: queue ?? key, payload, payload_encoding: "string", properties: all });
    return (await response.json()).routed ? "The message is published and routed." : "The message is published, but no queue has received it.";
  });
}

/** @param {string} vhost @param {string} queue */
export function purge(vhost, queue) {
  askDestructive("Purge queue", queue, "Its ready messages will not be delivered.", [], async () => {
    await request("DELETE", path("queues", vhost, queue, "contents"));
    return `${queue} is purged.`;
  });
}

/** @param {string} vhost @param {string} kind @param {string} name */
export function remove(vhost, kind, name) {
  askDestructive(`Delete ${kind}`, name, `Its ${kind === "queue" ? "messages and " : ""}bindings will be deleted.`, [], async () => {
    await request("DELETE", path(`${kind}s`, vhost, name));
    location.hash = href("amqp", { vhost, tab: kind === "queue" ? "" : "exchanges" });
    return `${name} is deleted.`;
  });
}

/** @param {string} name */
export function disconnect(name) {
  ask("Close the connection", "Disconnect", [muted(`The unacknowledged messages of ${name} return to their queues, and its exclusive queues are deleted.`)], async () => {
    await request("DELETE", path("connections", name));
    return "The connection is closed.";
  });
}
