// The queues, exchanges, bindings and connections of an AMQP virtual host, from RabbitMQ's management API.

import { get, getExact, jsonText, segment, server } from "../api.js";
import { ago, count } from "../format.js";
import { badge, card, changeButton, changeColumn, empty, facts, h, heading, input, link, linkForm, listTable, muted, number, row, select, table, tabs, text, tiles, topicLink } from "../ui.js";
import { DEFAULT_EXCHANGE, bind, declare, disconnect, publish, purge, remove, unbind } from "./declare.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../ui.js").View} View */

/** @param {string} vhost @param {string} kind `queue` or `exchange`. @param {string} name */
const linkTo = (vhost, kind, name) => link(name || "(default)", "amqp", { vhost, [kind]: name || DEFAULT_EXCHANGE });

/** @param {Json} one A queue or an exchange. */
const features = (one) => ["durable", "auto_delete", "exclusive", "internal"].filter((name) => one[name]).map((name) => [badge(name.replace("_", "-")), " "]);

/** @type {Record<string, import("../ui.js").Column[]>} */
const COLUMNS = {
  queues: [
    text("Queue", (one) => linkTo(one.vhost, "queue", one.name)),
    text("Features", features),
    number("Ready", (one) => count(one.messages_ready)),
    number("Unacknowledged", (one) => count(one.messages_unacknowledged)),
    number("Consumers", (one) => count(one.consumers)),
  ],
  exchanges: [text("Exchange", (one) => linkTo(one.vhost, "exchange", one.name)), text("Type", (one) => one.type), text("Features", features)],
  bindings: [
    text("From exchange", (one) => linkTo(one.vhost, "exchange", one.source)),
    text("Routing key", (one) => h("code", {}, one.routing_key)),
    text("Arguments", (one) => (Object.keys(one.arguments).length > 0 ? h("code", {}, jsonText(one.arguments)) : "–")),
    text("To", (one) => [badge(one.destination_type), " ", linkTo(one.vhost, one.destination_type, one.destination)]),
  ],
  connections: [
    text("Connection", (one) => [one.user_provided_name && h("div", {}, one.user_provided_name), `${one.peer_host}:${one.peer_port} `, one.ssl && badge("TLS", "good")]),
    text("User", (one) => one.user || "–"),
    text("Client", (one) => one.product),
    text("Node", (one) => one.node),
    number("Channels", (one) => count(one.channels)),
    number("Connected", (one) => ago(one.connected_at)),
  ],
};

/** The bindings of the default exchange cannot be removed. @param {string} kind */
const columnsOf = (kind) => [
  ...COLUMNS[kind],
  ...(kind === "bindings" ? changeColumn((one) => one.source && changeButton("Unbind", () => unbind(one))) : []),
  ...(kind === "connections" ? changeColumn((one) => changeButton("Disconnect", () => disconnect(one.name))) : []),
];

/** @param {string} vhost @param {string} kind @param {string} name */
const actions = (vhost, kind, name) => [
  name !== DEFAULT_EXCHANGE && changeButton("Bind", () => bind(vhost, { [kind]: name })),
  kind === "queue" && changeButton("Purge", () => purge(vhost, name), "danger"),
  (kind === "queue" || !name.startsWith("amq.")) && changeButton("Delete", () => remove(vhost, kind, name), "danger"),
  changeButton("Publish", () => publish(vhost, { [kind]: name }), "primary"),
];

/** @param {View} view */
export async function amqp(view) {
  if (!server.protocols.includes("AMQP")) return [heading("AMQP"), empty("AMQP is off", "Start the server with --amqp, or set amqpListeners.")];
  /** @type {string[]} */
  const vhosts = (await get("/api/vhosts")).map((/** @type {Json} */ one) => one.name);
  const vhost = view.param("vhost", vhosts.includes("/") ? "/" : vhosts[0]);
  if (!vhost) return [heading("AMQP"), empty("No virtual host", "A virtual host is a namespace, and your role has no permission in one.")];
  for (const kind of ["queue", "exchange"]) {
    const crumbs = [link("AMQP", "amqp"), link(`${kind}s of "${vhost}"`, "amqp", { vhost, tab: kind === "queue" ? "" : "exchanges" })];
    if (view.param(kind)) return [heading(view.param(kind), crumbs, actions(vhost, kind, view.param(kind))), await details(view, vhost, kind)];
  }
  const [kind, name] = [Object.hasOwn(COLUMNS, view.param("tab")) ? view.param("tab") : "queues", view.param("filter")];
  const list = await view.live(async () => {
    const [path, advice] = kind === "connections" ? [`vhosts/${segment(vhost)}/${kind}`, "No client that your role may see is connected."] : [`${kind}/${segment(vhost)}`, "None has been declared."];
    const page = await getExact(`/api/${path}?${new URLSearchParams({ name, page: "1" })}`);
    return card(`Virtual host ${vhost}`, listTable(columnsOf(kind), { items: page.items, more: page.page_count > 1 }, empty(`No ${kind}`, name ? `No name contains "${name}".` : advice)));
  });
  return [
    heading("AMQP", [], changeButton("Bind", () => bind(vhost, {})), changeButton("Declare exchange", () => declare(vhost, "exchange")),
      changeButton("Declare queue", () => declare(vhost, "queue"), "primary")),
    tabs(view, { "": "Queues", exchanges: "Exchanges", bindings: "Bindings", connections: "Connections" }),
    linkForm(view, "Show", {}, select("Virtual host", "vhost", vhost, Object.fromEntries([...vhosts, vhost].map((one) => [one, one]))),
      input(`${{ bindings: "Destination", connections: "Address" }[kind] ?? "Name"} contains`, "filter", { type: "search", value: name })),
    list,
  ];
}

/** A queue or an exchange, with the bindings that lead to it and from it. @param {View} view @param {string} vhost @param {string} kind */
function details(view, vhost, kind) {
  const [name, isQueue] = [view.param(kind), kind === "queue"];
  const query = `${segment(vhost)}?${new URLSearchParams(isQueue ? { name } : {})}`;
  return view.live(async () => {
    /** @type {[Json, Json[], Json[]]} */
    const [one, bindings, consumers] = await Promise.all([getExact(`/api/${kind}s/${segment(vhost)}/${segment(name)}`), getExact(`/api/bindings/${query}`), isQueue ? getExact(`/api/consumers/${query}`) : []]);
    const settings = Object.entries({ ...one.arguments, ...one.effective_policy_definition })
      .map(([key, value]) => [key, key.endsWith("-exchange") ? linkTo(vhost, "exchange", value) : String(value)]);
    const incoming = bindings.filter((binding) => binding.destination_type === kind && binding.destination === one.name);
    return [
      isQueue && tiles({ Ready: count(one.messages_ready), Unacknowledged: count(one.messages_unacknowledged), Consumers: count(one.consumers) }),
      card(isQueue ? "Queue" : "Exchange", facts({
        Type: row(one.type, features(one)),
        ...Object.fromEntries(settings.filter(([key]) => key !== "x-queue-type")),
        Topic: isQueue && topicLink(one.topic),
      }), isQueue && link("Diagnose", "subscription", { topic: one.topic, name: "defaultSubscription" })),
      incoming.length > 0 && card("Receives from", table(columnsOf("bindings"), incoming)),
      isQueue
        ? card("Consumers", table([
          text("Tag", (consumer) => consumer.consumer_tag),
          text("Connection and channel", (consumer) => consumer.channel_details.name),
          text("State", (consumer) => (consumer.active ? badge("active", "good") : badge("waiting"))),
          number("Prefetch", (consumer) => consumer.prefetch_count || "no limit"),
        ], consumers.filter(({ queue }) => queue.name === name), muted("No consumer is connected.")))
        : card("Routes to", table(columnsOf("bindings"), bindings.filter(({ source }) => source === one.name), muted("It has no bindings that your role may see."))),
    ];
  });
}
