// One subscription: why it does or does not move, its consumers, and the ways to move it.

import { allowed, browsing } from "../allowed.js";
import { get, ledgersOf, parseTopic, partitionCount, partitionOf, request, segment, subscriptionPath } from "../api.js";
import { backlogFigure, backlogWords, statsOf } from "../backlog.js";
import { Traffic, chart } from "../chart.js";
import { diagnose } from "../diagnosis.js";
import { ask, askDestructive } from "../dialog.js";
import { ago, count, dateTime, duration, plural, rate } from "../format.js";
import { badge, card, changeButton, checkbox, clientColumns, columns, empty, facts, h, heading, href, input, link, linkForm, muted, notice, number, table, tabs, text, tiles, topicLink } from "../ui.js";
import { delayed } from "./delayed.js";
import { messageLink } from "./messages.js";
import { unblockButton, unblocking } from "./unblock.js";

/** @typedef {import("../api.js").Json} Json */

const MAX_FORECAST_PARTITIONS = 32;
const MAX_HOLES = 10;

/** @param {import("../ui.js").View} view */
export async function subscription(view) {
  const [topic, name] = [parseTopic(view.param("topic")), view.param("name")];
  const [path, past] = [subscriptionPath(topic, name), `${topic.path}/history?subscription=${segment(name)}`];
  const [traffic, partitions, may] = await Promise.all([Traffic.from(past), partitionCount(topic), allowed({
    reset: `POST ${path}/resetcursor`,
    skip: `POST ${path}/skip_all`,
    expire: `POST ${path}/expireMessages`,
    remove: `DELETE ${path}`,
    seeDelayed: `GET ${path}/delayedMessages`,
    browse: browsing(topic),
    unblock: unblocking(topic),
  })]);
  const statistics = () => statsOf(topic, partitions, "getEarliestTimeInBacklog=true");
  const currentBacklog = async () => {
    const stats = (await statistics().catch(() => null))?.subscriptions[name];
    return stats ? `backlog of ${backlogWords(stats)}` : "backlog";
  };

  const activity = () => view.live(async () => {
    const all = await statistics();
    if (!Object.hasOwn(all.subscriptions, name)) return empty("No such subscription", `${topic.local} has no subscription ${name}.`);
    const stats = all.subscriptions[name];
    const backlog = stats.msgBacklog;
    traffic.add(stats, stats.backlog);
    const parts = Object.entries(all.partitions ?? {}).filter(([, one]) => Object.hasOwn(one.subscriptions, name))
      .map(([partition, one]) => ({ partition, own: one.subscriptions[name], backlog: one.subscriptions[name].backlog.messages, state: diagnose(one.subscriptions[name]) }))
      .sort((a, b) => b.backlog - a.backlog);
    // The sum over the partitions can look healthy while one of them stands still.
    const worst = parts.find(({ state }) => state.tone === "bad") ?? parts.find(({ state }) => state.tone === "warn");
    const state = (worst ?? parts[0])?.state ?? diagnose(stats);
    const oldest = stats.earliestMsgPublishTimeInBacklog;
    return [
      notice(state.tone, state.title, parts.length > 0 && `${parseTopic((worst ?? parts[0]).partition).local}: `, state.text),
      tiles({
        "Messages in backlog": backlogFigure(stats),
        "Oldest message": backlog > 0 && oldest > 0 ? duration((Date.now() - oldest) / 1000) : "–",
        "Unacked messages": count(stats.unackedMessages),
        Delayed: count(stats.msgDelayed),
        "Messages out": traffic.now("msgOutCounter"),
      }),
      card("Consumers", table([
        text("Consumer", (one) => [h("span", { class: "name" }, one.consumerName), " ", one.blockedConsumerOnUnackedMsgs && badge("blocked", "bad")]),
        ...clientColumns,
        number("Permits", (one) => count(one.availablePermits)),
        number("Unacknowledged", (one) => count(one.unackedMessages)),
        number("Out/s", (one) => rate(one.msgRateOut)),
        number("Last acknowledgement", (one) => ago(one.lastAckedTimestamp)),
      ], stats.consumers, muted("No consumer is connected.")), stats.type !== "None" && badge(stats.type),
      may.unblock && unblockButton(topic, partitions ? parts.map(({ own }) => own) : [stats])),
      columns(
        chart("Backlog", traffic.samples, { Messages: "backlog" }, count),
        partitions === 0 && topic.isPersistent && (await position(topic, name, backlog, may.browse)),
        parts.length > 0 && card("Partitions", table([
          text("Partition", ({ partition }) => link(parseTopic(partition).local, "subscription", { topic: partition, name })),
          text("State", (one) => badge(one.state.title, one.state.tone)),
          number("Backlog", (one) => backlogFigure(one.own)),
        ], parts)),
      ),
    ];
  }, 2000);

  const reset = () => {
    const [start, forecast] = [dateTime(Date.now() - 600_000).replace(" ", "T"), h("p", { role: "status" })];
    let newest = 0;
    const foretell = async (/** @type {string} */ time) => {
      const turn = ++newest;
      forecast.textContent = "";
      const entries = time ? await entriesSince(topic, partitions, new Date(time).getTime()).catch(() => null) : null;
      if (turn === newest && entries !== null) forecast.textContent = `The backlog will be ${plural(entries, "entry")}. An entry can be a batch of messages.`;
    };
    const oninput = (/** @type {Event & {target: HTMLInputElement}} */ event) => foretell(event.target.value);
    foretell(start);
    const byId = partitions === 0 && input("Or from a message id", "id", { placeholder: "ledger:entry", pattern: "\\d+:\\d+", oninput: () => foretell("") });
    ask("Reset the subscription", "Reset", [
      muted("Messages from this point on are delivered again, and earlier ones count as acknowledged. The consumers reconnect."),
      input("Time", "time", { type: "datetime-local", step: 1, value: start, required: true, oninput }),
      forecast,
      byId,
    ], async ({ time, id }) => {
      const [ledgerId, entryId] = parseId(id ?? "");
      // The server would take a mistyped id for the nearest position, and might acknowledge the whole backlog.
      if (id && !ledgersOf(await get(`${topic.path}/internalStats`)).some((one) => one.ledgerId === ledgerId && entryId < one.entries)) {
        throw new Error(`${topic.local} has no message ${id}.`);
      }
      await (id ? request("POST", `${path}/resetcursor`, { ledgerId, entryId }) : request("POST", `${path}/resetcursor/${new Date(time).getTime()}`));
      return `${name} is reset.`;
    });
  };
  const skip = () => ask("Skip messages", "Skip", [
    muted("The oldest messages of the backlog are acknowledged without being delivered."),
    input("Messages", "messages", { type: "number", min: 1, value: 1, required: true }),
    checkbox("Split a batch. Only consumers with batch index acknowledgement can acknowledge its rest", "split"),
  ], async (values) => {
    const splits = "split" in values;
    const skipped = await (await request("POST", `${path}/skipMessages/${Number(values.messages)}?split=${splits}`)).json();
    const done = `Skipped ${plural(skipped.messages, "message")}.`;
    if (!skipped.endsInBatchOf) return done;
    return splits ? `${done} If the rest of the batch stays in the backlog after it is processed, skip it too.`
      : `${done} A batch of ${plural(skipped.endsInBatchOf, "message")} is next: skip all of them, or split it.`;
  });
  const expire = () => askDestructive("Expire messages", name, "Older messages of the backlog are acknowledged without being delivered.", [
    input("Older than, in seconds", "seconds", { type: "number", min: 1, max: 2 ** 31 - 1, value: 3600, required: true }),
  ], async ({ seconds }) => {
    await request("POST", `${path}/expireMessages/${Number(seconds)}`);
    return "The messages are expired.";
  });
  const clear = async () => askDestructive("Clear backlog", name, `The ${await currentBacklog()} will not be delivered.`, [], async () => {
    await request("POST", `${path}/skip_all`);
    return "The backlog is cleared.";
  });
  const remove = async () => askDestructive("Delete subscription", name, `Its position and its ${await currentBacklog()} will be lost.`,
    [checkbox("Also if consumers are connected", "force")], async (values) => {
      await request("DELETE", `${path}?force=${"force" in values}`);
      location.hash = href("topic", { topic: topic.name });
      return `${name} is deleted.`;
    });
  return [
    heading(name, [link(topic.namespace, "topics", { namespace: topic.namespace }), topicLink(topic.name, topic.local)],
      topic.isPersistent && [
        may.reset && changeButton("Reset", reset),
        may.skip && partitions === 0 && changeButton("Skip", skip),
        may.expire && changeButton("Expire", expire),
        may.skip && changeButton("Clear backlog", clear, "danger"),
      ],
      may.remove && changeButton("Delete", remove, "danger")),
    may.seeDelayed && topic.isPersistent && tabs(view, { "": "Activity", delayed: "Delayed messages" }),
    view.param("tab") !== "delayed" ? await activity() : [
      partitions > 0 && linkForm(view, "Show", { from: "" },
        input("Partition", "partition", { type: "number", min: 0, max: partitions - 1, value: view.param("partition", "0") })),
      await delayed(view, partitions ? partitionOf(topic, view.param("partition", "0")) : topic, name),
    ],
  ];
}

/** The number of stored entries from a time on, or `null` if that takes too many requests.
 * @param {import("../api.js").Topic} whole @param {number} partitions @param {number} unixMs */
async function entriesSince(whole, partitions, unixMs) {
  if (partitions > MAX_FORECAST_PARTITIONS) return null;
  const topics = partitions ? Array.from({ length: partitions }, (_, index) => partitionOf(whole, index)) : [whole];
  const counts = await Promise.all(topics.map(async ({ path }) => {
    const first = await get(`${path}/messageid/${unixMs}`);
    const ledgers = ledgersOf(await get(`${path}/internalStats`)).filter(({ ledgerId }) => ledgerId >= first.ledgerId);
    return ledgers.map(({ ledgerId, entries }) => Math.max(0, entries - (ledgerId === first.ledgerId ? Math.max(0, first.entryId) : 0)));
  }));
  return counts.flat().reduce((sum, entries) => sum + entries, 0);
}

/** @param {import("../api.js").Topic} topic @param {string} name @param {number} backlog @param {boolean} mayBrowse */
async function position(topic, name, backlog, mayBrowse) {
  const internal = await get(`${topic.path}/internalStats`);
  // Cursors are stored under form-encoded names.
  const encoded = String(new URLSearchParams({ name })).slice("name=".length);
  const cursor = internal.cursors[[encoded, segment(name), name].find((key) => Object.hasOwn(internal.cursors, key)) ?? ""];
  if (!cursor) return null;
  const ledgers = ledgersOf(internal);
  const oldest = backlog > 0 && entryAfter(ledgers, parseId(cursor.markDeletePosition))?.join(":");
  const { holes, more } = holesOf(cursor, ledgers);
  const message = (/** @type {string} */ id) => (mayBrowse ? messageLink(topic.name, id) : id);
  return card("Position", facts({
    "Oldest unacknowledged": oldest && message(oldest),
    "Acknowledged up to": cursor.markDeletePosition,
    "Next to read": cursor.readPosition,
    "Last in the topic": internal.lastConfirmedEntry,
    "Holes between acknowledgements": holes.length === 0 ? "none" : [
      holes.map(({ from, to }) => h("div", {}, from !== to && `${from} to `, message(to))),
      more > 0 && `and ${count(more)} more`,
    ],
  }));
}

/** The ledger and the entry of an id. @param {string} id */
const parseId = (id) => id.split(":").map(Number);

/** The first stored entry after a position. @param {Json[]} ledgers @param {number[]} position */
function entryAfter(ledgers, [ledger, entry]) {
  const next = ledgers.find((one) => one.ledgerId >= ledger && one.entries > (one.ledgerId === ledger ? entry + 1 : 0));
  return next ? [next.ledgerId, next.ledgerId === ledger ? entry + 1 : 0] : undefined;
}

/** The first ranges of entries that are not acknowledged although later ones are, and the number of the others.
 * @param {Json} cursor @param {Json[]} ledgers */
function holesOf(cursor, ledgers) {
  // Each acknowledged range is written as (ledger:entry..ledger:entry]. One that begins a ledger has the entry -1.
  const ranges = [...cursor.individuallyDeletedMessages.matchAll(/\((\d+:-?\d+)\.\.(\d+:\d+)]/g)];
  const holes = ranges.flatMap((range, index) => {
    const [ledger, entry] = parseId(range[1]);
    const from = entryAfter(ledgers, parseId(index > 0 ? ranges[index - 1][2] : cursor.markDeletePosition));
    const earlier = entry < 0 && ledgers.findLast((one) => one.ledgerId < ledger && one.entries > 0);
    const to = earlier ? `${earlier.ledgerId}:${earlier.entries - 1}` : range[1];
    return from && (from[0] < ledger || from[1] <= entry) ? [{ from: from.join(":"), to }] : [];
  });
  const shown = holes.slice(0, MAX_HOLES);
  return { holes: shown, more: holes.length - shown.length + cursor.totalNonContiguousDeletedMessagesRange - ranges.length };
}
