// One topic: its traffic and clients, its messages, schema, policies and storage.

import { allowed, browsing } from "../allowed.js";
import { get, getIfAvailable, parseTopic, partitionCount, request, server, subscriptionPath, typedTopic, wholeTopic } from "../api.js";
import { backlogFigure, statsOf } from "../backlog.js";
import { Traffic } from "../chart.js";
import { indent } from "../decode.js";
import { diagnose } from "../diagnosis.js";
import { ask, askDestructive } from "../dialog.js";
import { count, dateTime, plural, rate, storedBytes } from "../format.js";
import { groupColumn, kafkaList, lagColumns, transactionColumns } from "../kafka.js";
import { policies } from "../policies.js";
import { badge, card, changeButton, checkbox, clientColumns, empty, facts, h, heading, href, input, link, listTable, muted, notice, number, table, tabs, text, tiles, topicLink, unanswered } from "../ui.js";
import { configs } from "./configs.js";
import { holders } from "./holders.js";
import { lastHour } from "./hour.js";
import { deadLetters } from "./letters.js";
import { messages } from "./messages.js";
import { mqttClientsOf } from "./mqtt.js";
import { produce } from "./produce.js";
import { replicatorColumns } from "./replication.js";
import { scalable } from "./scalable.js";
import { search } from "./search.js";
import { storage } from "./storage.js";
import { subjectLinks } from "./subjects.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../api.js").Topic} Topic */
/** @typedef {import("../ui.js").View} View */

/** @param {View} view */
export async function topic(view) {
  if (view.param("topic").startsWith("topic://")) return scalable(view);
  const shown = await typedTopic(view.param("topic"));
  const [{ path }, whole] = [shown, wholeTopic(shown)];
  const [partitions, may] = await Promise.all([partitionCount(shown), allowed({
    addPartitions: `POST ${path}/partitions`,
    unload: `PUT ${path}/unload`,
    remove: `DELETE ${path}`,
    produce: `POST /topics/${path}`,
    // A blank name stands for any, because the rules for the names of subscriptions do not apply to it.
    subscribe: `PUT ${subscriptionPath(shown, " ")}`,
    browse: browsing(shown),
    seeHour: `GET ${path}/lastHour`,
    seeHolders: `GET ${path}/holders`,
    setPolicies: `POST ${whole.path}/retention`,
    seePolicies: `GET ${whole.path}/retention`,
  })]);
  const sections = new Map(/** @type {[string, () => Promise<import("../ui.js").Child>][]} */ ([
    ["hour", () => lastHour(view, shown, partitions)],
    ["messages", () => messages(view, shown, partitions, may.produce)],
    ["search", () => search(view, shown, partitions)],
    ["letters", () => deadLetters(view, shown, partitions)],
    ["schema", () => schema(shown)],
    ["policies", () => policies(view, shown.namespace, whole)],
    ["configs", () => configs(view, { topic: whole.name }, may.setPolicies)],
    ["holders", () => holders(view, shown)],
    ["storage", () => storage(view, shown)],
  ]));
  const content = await (sections.get(view.param("tab"))?.() ?? activity(view, shown, partitions, may.subscribe));
  const isSegment = shown.name.startsWith("segment:");
  const crumbs = [link("Topics", "topics"), link(shown.namespace, "topics", { namespace: shown.namespace })];
  return [
    heading(shown.local, whole.name === shown.name ? crumbs : [...crumbs, topicLink(isSegment ? whole.name.replace("persistent", "topic") : whole.name, whole.local)],
      may.addPartitions && partitions > 0 && changeButton("Add partitions", () => addPartitions(shown, partitions)),
      may.unload && changeButton("Unload", () => unload(shown)),
      may.remove && whole.name === shown.name && changeButton("Delete", () => remove(shown, partitions), "danger"),
      may.produce && !isSegment && shown.isPersistent && changeButton("Produce", () => produce(shown, partitions), "primary")),
    tabs(view, {
      "": "Activity",
      ...(may.seeHour && { hour: "Last hour" }),
      ...(may.browse && !server.hidesPayloads && shown.isPersistent && { messages: "Messages", search: "Search", letters: "Dead letters" }),
      schema: "Schema",
      ...(may.seePolicies && { policies: "Policies" }),
      ...(server.protocols.includes("Kafka") && shown.isPersistent && !isSegment && { configs: "Kafka configs" }),
      ...(may.seeHolders && shown.isPersistent && { holders: "Kept data" }),
      ...(shown.isPersistent && partitions === 0 && { storage: "Storage" }),
    }),
    content,
    !view.param("tab") && mqttClientsOf(view, shown.name),
  ];
}

/** @param {View} view @param {Topic} topic @param {number} partitions @param {boolean} maySubscribe */
async function activity(view, topic, partitions, maySubscribe) {
  const traffic = await Traffic.from(`${topic.path}/history`);
  return view.live(async () => {
    const about = { topic: topic.name };
    const [stats, groups, readers, open] = await Promise.all([
      statsOf(topic, partitions),
      kafkaList("groups", about), kafkaList("readers", about), kafkaList("transactions", about),
    ]);
    const hasGroups = groups.items.length > 0;
    const noSubscription = hasGroups || readers.items.length > 0
      ? muted("Kafka's consumers need no subscription, and nobody else has one.")
      : empty("No subscriptions", "Without a subscription or a retention policy, messages may be deleted at any time.");
    const kafkaLag = groups.items.reduce((sum, { lag }) => sum + (lag ?? 0), 0);
    const isWhole = !groups.more && groups.items.every(({ lag }) => lag !== null);
    traffic.add(stats, { ...stats.backlog, kafkaLag });
    const subscriptions = Object.entries(stats.subscriptions).map(([name, one]) => ({ ...one, name, state: diagnose(one) }));
    const replicators = Object.entries(stats.replication ?? {}).map(([cluster, one]) => ({ ...one, cluster }));
    const parts = Object.entries(stats.partitions ?? {}).sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
    return [
      tiles({
        "Messages in": traffic.now("msgInCounter"),
        "Messages out": traffic.now("msgOutCounter"),
        Backlog: backlogFigure({ backlog: { ...stats.backlog, messages: stats.backlog.messages + kafkaLag, exact: stats.backlog.exact && isWhole } }),
        ...(hasGroups && { "Largest Kafka lag": groups.items[0].lag === null ? "–" : count(groups.items[0].lag) }),
        Stored: storedBytes(stats),
        ...(partitions > 0 && { Partitions: count(partitions) }),
        ...(stats.writeCache?.syncWithinMs > 0 && { "Write cache": stats.writeCache.active ? `${stats.writeCache.syncWithinMs} ms` : "Not active" }),
      }),
      stats.writeCache?.possibleLosses > 0 && notice("warn", "Confirmed messages may be lost",
        `Several bookies crashed while this topic had a write cache. This was last noticed at ${dateTime(stats.writeCache.lastPossibleLossTimeStamp)}.`),
      hasGroups ? card("Kafka groups", listTable([groupColumn, ...lagColumns], groups)) : unanswered(groups.unanswered),
      open.items.length > 0 && card("Open Kafka transactions", [listTable(transactionColumns, open), muted("They hold back all later messages for subscriptions, and for consumers with read_committed.")]),
      card("Subscriptions", table([
        text("Subscription", ({ name }) => link(name, "subscription", { topic: topic.name, name })),
        text("State", ({ state }) => badge(state.title, state.tone)),
        text("Protocol", (one) => (one.consumers.length > 0 ? clientColumns[0].cell(one.consumers[0]) : "–")),
        text("Type", (one) => (one.type === "None" ? "–" : one.type)),
        number("Consumers", (one) => count(one.consumers.length)),
        number("Out/s", (one) => rate(one.msgRateOut)),
        number("Backlog", backlogFigure),
      ], subscriptions.sort((a, b) => b.backlog.messages - a.backlog.messages), noSubscription),
      maySubscribe && topic.isPersistent && changeButton("Create subscription", () => subscribe(topic))),
      traffic.charts(),
      card("Producers", table([
        text("Producer", (all) => distinct(all.map((/** @type {Json} */ one) => one.producerName))),
        ...clientColumns.map(({ title, cell }) => text(title, (all) => (title === "Address" ? distinct(all.map(cell)) : cell(all[0])))),
        ...(partitions > 0 ? [number("Partitions", (all) => count(all.length))] : []),
        number("In/s", (/** @type {Json[]} */ all) => rate(all.reduce((sum, one) => sum + one.msgRateIn, 0))),
      ], producersByClient(parts.length > 0 ? parts.map(([, one]) => one) : [stats]), muted("No producer is connected."))),
      readers.items.length > 0 && card("Kafka connections that read", listTable([
        text("Client id", (one) => one.clientId),
        text("Address", (one) => one.address),
        text("Partitions", (one) => one.partitions.join(", ")),
      ], readers)),
      parts.length > 0 && card("Partitions", table([
        text("Partition", ([name]) => topicLink(name, parseTopic(name).local)),
        text("Broker", ([, one]) => one.ownerBroker),
        number("In/s", ([, one]) => rate(one.msgRateIn)),
        ...(subscriptions.length > 0 ? [number("Backlog", ([, one]) => backlogFigure(one))] : []),
        number("Stored", ([, one]) => storedBytes(one)),
      ], parts)),
      replicators.length > 0 && card("Replication", table(replicatorColumns, replicators)),
      stats.ownerBroker && muted(`Served by ${stats.ownerBroker}`),
    ];
  }, 2000);
}

/** The first of some values, and how many others there are. @param {string[]} values */
function distinct(values) {
  const [first, ...others] = new Set(values);
  return others.length > 0 ? h("span", { title: others.slice(0, 20).join("\n") }, `${first} and ${others.length} more`) : first;
}

/** A client has a producer on each partition, perhaps with another name, and with another port for each broker. So the
 * n-th producers of one host and library on all partitions count as one. @param {Json[]} parts Their statistics. */
function producersByClient(parts) {
  /** @type {Map<string, Json[]>} */
  const clients = new Map();
  const addressOf = (/** @type {Json} */ one) => String(one.metadata?.["hulse.client-address"] ?? one.address);
  for (const part of parts) {
    const seen = new Map();
    for (const one of /** @type {Json[]} */ (part.publishers).toSorted((a, b) => addressOf(a).localeCompare(addressOf(b)))) {
      const kind = `${addressOf(one).replace(/:\d+$/, "")} ${clientColumns[1].cell(one)}`;
      seen.set(kind, (seen.get(kind) ?? 0) + 1);
      const key = `${seen.get(kind)} ${kind}`;
      if (!clients.get(key)?.push(one)) clients.set(key, [one]);
    }
  }
  return [...clients.values()];
}

/** @param {Topic} topic */
async function schema(topic) {
  const found = await get(topic.schemaPath).catch((error) => (error.kind === "missing" ? null : Promise.reject(error)));
  const subjects = await subjectLinks(wholeTopic(topic));
  if (!found) return card("Schema", empty("No schema", "Messages are plain bytes. A producer with a schema registers it when it connects."), subjects);
  const about = facts({ Type: found.type, Version: found.version, Registered: dateTime(found.timestamp) });
  return card("Schema", [about, found.data && h("pre", {}, indent(found.data))], subjects);
}

/** @param {Topic} topic */
function subscribe(topic) {
  const fields = [input("Name", "name", { required: true }), checkbox("Start at the oldest stored message", "earliest", true)];
  ask("Create subscription", "Create", fields, async ({ name, earliest }) => {
    await request("PUT", subscriptionPath(topic, name), earliest ? "earliest" : "latest");
    return `${name} is created.`;
  });
}

/** @param {Topic} topic @param {number} partitions */
function addPartitions(topic, partitions) {
  ask("Add partitions", "Add", [
    muted("Partitions cannot be removed, and keys are spread differently afterwards."),
    input("New number of partitions", "total", { type: "number", min: partitions + 1, value: partitions + 1, required: true }),
  ], async ({ total }) => {
    await request("POST", `${topic.path}/partitions`, Number(total));
    dispatchEvent(new Event("hashchange"));
    return `${topic.local} has ${total} partitions.`;
  });
}

/** @param {Topic} topic */
function unload(topic) {
  ask("Unload topic", "Unload", [muted("The topic is closed and its clients reconnect. No persistent message is lost.")], async () => {
    await request("PUT", `${topic.path}/unload`);
    return `${topic.local} is unloaded.`;
  });
}

/** @param {Topic} topic @param {number} partitions */
async function remove(topic, partitions) {
  const stats = await getIfAvailable(`${topic.path}/${partitions ? "partitioned-stats" : "stats"}`).catch(() => null);
  const lost = stats ? `${storedBytes(stats)} of messages and ${plural(Object.keys(stats.subscriptions).length, "subscription")}` : "All messages and subscriptions";
  const force = checkbox("Also if it has clients or subscriptions", "force");
  askDestructive("Delete topic", topic.local, `${lost} will be deleted.`, [force], async (values) => {
    await request("DELETE", `${topic.path}${partitions ? "/partitions" : ""}?force=${"force" in values}`);
    location.hash = href("topics", { namespace: topic.namespace });
    return `${topic.local} is deleted.`;
  });
}
