// The Kafka consumer groups of the cluster, and one of them with its members and partitions.

import { allowed, browsing } from "../allowed.js";
import { get, parseTopic, request, segment, server, shortName, subscriptionPath } from "../api.js";
import { ask } from "../dialog.js";
import { ago, count, plural } from "../format.js";
import { diagnoseLag, groupColumn, kafkaList, lagColumns, transactionColumns } from "../kafka.js";
import { card, changeButton, empty, h, heading, input, link, linkForm, listTable, muted, notice, number, select, table, tabs, text, tiles, topicLink } from "../ui.js";
import { configs } from "./configs.js";

/** @typedef {import("../api.js").Json} Json */

/** The most topics that the page of a group shows. */
const MAX_TOPICS = 20;

/** @param {import("../ui.js").View} view */
export async function groups(view) {
  const filter = view.param("filter");
  const nothing = () => (filter
    ? empty("No group matches", `No name of a group or of its topics contains "${filter}".`)
    : empty("No group has members or offsets", "Kafka clients connect to the port that --kafka or kafkaListeners opens. Share groups are subscriptions of their topics."));
  const list = await view.live(async () => card("Largest lag first", [
    listTable([groupColumn, text("Topic", (one) => topicLink(one.topic)), ...lagColumns], await kafkaList("groups", { filter, recent: "true" }), nothing()),
    muted("The lag counts the records after the group's commits, and all records of a partition without a commit. The lag in time is the age of the oldest. A group does not keep records: the topic's retention does."),
  ]));
  return [heading("Kafka groups"), linkForm(view, "Show", {}, input("Group or topic contains", "filter", { type: "search", value: filter })), list];
}

/** @param {import("../ui.js").View} view */
export async function group(view) {
  const name = { tenant: view.param("tenant"), group: view.param("group") };
  const may = await allowed({ configure: `GET namespaces/${segment(name.tenant || "public")}` });
  const activity = () => view.live(async () => {
    /** @type {{state: string, protocol: string, coordinator: string, members: Json[], topics: Json[]}} */
    const { state, protocol, coordinator, members, topics } = await get(`kafka/group?${new URLSearchParams(name)}`);
    const shown = topics.toSorted((a, b) => Number(Boolean(b.stall)) - Number(Boolean(a.stall)) || b.lag - a.lag).slice(0, MAX_TOPICS);
    const [worst, verdict] = [shown[0], diagnoseLag(shown[0])];
    const [open, mayReset, mayBrowse] = await Promise.all([
      worst.stall === "openTransaction" && kafkaList("transactions", { topic: worst.topic }),
      allowed(Object.fromEntries(shown.map(({ topic }) => [topic, `POST ${subscriptionPath(parseTopic(topic), " ")}/resetcursor`]))),
      allowed(Object.fromEntries(shown.map(({ topic }) => [topic, browsing(parseTopic(topic))]))),
    ]);
    return [
      notice(verdict.tone, verdict.title, topics.length > 1 && `${shortName(worst.topic)}: `, verdict.text),
      tiles({ Lag: topics.some(({ lag }) => lag === null) ? "–" : count(topics.reduce((sum, { lag }) => sum + lag, 0)), Members: count(members.length), State: state }),
      open && card("Open transactions", listTable(transactionColumns, open, muted("No Kafka transaction is visible here. It may be one of a Pulsar client."))),
      shown.map(({ topic, uncommittedPartitions, partitions = [] }) => card(shortName(topic), [table([
        text("Partition", (one) => one.partition),
        text("Member", (one) => members.find((member) => member.partitions[topic]?.includes(one.partition))?.clientId ?? "–"),
        ...lagColumns,
        number("Offset", ({ partition, offset, lag }) => (lag > 0 && mayBrowse[topic] && !server.hidesPayloads
          ? link(count(offset), "topic", { topic, tab: "messages", partition: String(partition), id: String(offset), open: "true" })
          : count(offset))),
        number("End", (one) => (one.end === null ? "–" : count(one.end))),
        number("Committed", (one) => ago(one.committedAt)),
      ], partitions, muted("Its partitions are not known."), 1000),
      uncommittedPartitions > 0 && muted(`The group has never committed on ${plural(uncommittedPartitions, "partition")} with records. All of those records count, even if its consumers began at the end.`),
      ], topicLink(topic, "Open the topic"), mayReset[topic] && changeButton("Reset", () => reset({ ...name, topic })))),
      topics.length > shown.length && muted(`${shown.length} of ${count(topics.length)} topics are shown. hulse admin kafka describe-group lists all.`),
      card("Members", table([
        text("Client id", (one) => one.clientId),
        text("Host", (one) => one.host),
        text("Instance id", (one) => one.instanceId ?? "–"),
        text("Partitions", (one) => Object.entries(one.partitions).map(([topic, all]) => h("div", {}, `${parseTopic(topic).local}: ${all.join(", ") || "none"}`))),
      ], members, muted("The group has no members."))),
      muted(`Coordinated by ${coordinator} in the tenant ${worst.tenant}, with the ${protocol} protocol`),
    ];
  });
  return [
    heading(name.group, [link("Kafka groups", "groups")]),
    may.configure && tabs(view, { "": "Activity", configs: "Configs" }),
    await (view.param("tab") === "configs" ? configs(view, name, may.configure) : activity()),
  ];
}

/** @param {{tenant: string, group: string, topic: string}} target */
function reset(target) {
  ask(`Reset ${target.group} on ${parseTopic(target.topic).local}`, "Reset", [
    muted("Stop the group's consumers first. They skip the records before the new offsets, and read those after them, also for a second time."),
    select("To", "to", "earliest", { earliest: "The oldest stored record", latest: "The end", time: "The time below", offset: "The offset below" }),
    input("Time", "time", { type: "datetime-local", step: 1 }),
    input("Offset", "offset", { type: "number", min: 0 }),
    input("Only this partition", "partition", { type: "number", min: 0 }),
  ], async ({ to, time, offset, partition }) => {
    if ((to === "time") !== Boolean(time) || (to === "offset") !== Boolean(offset)) throw new Error("Fill in the time or the offset exactly if you have chosen it under To.");
    const query = new URLSearchParams({ ...target, partition, to: time ? "" : offset || to, time: time && String(Date.parse(time)) });
    const offsets = await (await request("POST", `kafka/group/reset?${query}`)).json();
    return `${target.group} is reset on ${plural(offsets.length, "partition")}.`;
  });
}
