// Backlogs in messages. Pulsar's statistics count entries, each of which can be a batch, and lack the lag of Kafka's groups.

import { get, getIfAvailable } from "./api.js";
import { count, plural } from "./format.js";

/** @typedef {import("./api.js").Json} Json */
/** @typedef {{entries: number, messages: number, exact: boolean}} Backlog */

/** @param {Backlog[]} all @returns {Backlog} */
const sum = (all) => all.reduce((a, b) => ({ entries: a.entries + b.entries, messages: a.messages + b.messages, exact: a.exact && b.exact }), { entries: 0, messages: 0, exact: true });

/** The statistics of a topic, with a `backlog` for the topic, its partitions and all their subscriptions.
 * @param {import("./api.js").Topic} topic @param {number} partitions */
export const statsOf = async (topic, partitions, query = "") =>
  withBacklogs(topic, await get(`${topic.path}/${partitions ? "partitioned-stats?perPartition=true&" : "stats?"}${query}`));

/** @param {import("./api.js").Topic} topic @param {Json} stats */
export async function withBacklogs(topic, stats) {
  const isBehind = Object.values(stats.subscriptions).some((one) => one.msgBacklog > 0);
  /** @type {Record<string, Record<string, Backlog>>} */
  const counted = (isBehind && (await getIfAvailable(`${topic.path}/messageBacklogs`))) || {};
  const fill = (/** @type {Json} */ of, /** @type {Record<string, Backlog>[]} */ parts) => {
    for (const [name, one] of Object.entries(of.subscriptions)) {
      const found = sum(parts.filter((part) => Object.hasOwn(part, name)).map((part) => part[name]));
      // The backlog has moved between the two requests, or a broker has not counted its part.
      const scaled = { entries: one.msgBacklog, messages: Math.round(one.msgBacklog * (found.messages / found.entries || 1)), exact: one.msgBacklog === 0 };
      one.backlog = found.entries === one.msgBacklog ? found : scaled;
    }
    of.backlog = sum(Object.values(of.subscriptions).map((one) => one.backlog));
  };
  for (const [name, part] of Object.entries(stats.partitions ?? {})) fill(part, [counted[name] ?? {}]);
  fill(stats, Object.values(counted));
  return stats;
}

/** @param {{backlog: Backlog}} stats */
export const backlogFigure = ({ backlog }) => `${backlog.exact ? "" : "≈ "}${count(backlog.messages)}`;

/** @param {{backlog: Backlog}} stats */
export const backlogWords = ({ backlog }) => `${backlog.exact ? "" : "about "}${plural(backlog.messages, "message")}`;

/** The backlog of a row of the topic list. @param {Json} row */
export const listedBacklog = (row) => ({ entries: row.msgBacklog, messages: row.backlogMessages, kafkaLag: row.kafkaLag ?? 0 });

/** What the subscriptions and Kafka's groups have not consumed of a row of the topic list. @param {Json} row */
export const unconsumed = (row) => row.backlogMessages + (row.kafkaLag ?? 0);
