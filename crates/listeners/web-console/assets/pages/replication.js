// Geo-replication: the clusters, and the replicated topics of this broker that are furthest behind.

import { get, getIfAvailable, parseTopic, segment, topicList } from "../api.js";
import { count, duration, rate } from "../format.js";
import { badge, card, empty, heading, muted, number, table, text, topicLink } from "../ui.js";

const TOPICS = 20;

export const replicatorColumns = [
  text("To cluster", (one) => one.cluster),
  text("State", (one) => [one.connected ? badge("connected", "good") : badge("disconnected", "bad"), " ", one.reason]),
  number("Out/s", (one) => rate(one.msgRateOut)),
  number("Backlog", (one) => count(one.replicationBacklog)),
  number("Lag", (one) => duration(one.replicationDelayInSeconds)),
];

/** @param {import("../ui.js").View} view */
export async function replication(view) {
  const replicators = await view.live(async () => {
    const page = await topicList("", { replicated: "true", sort: "replicationBacklog", limit: String(TOPICS) });
    const rows = await Promise.all(page.topics.map(async (/** @type {{name: string}} */ { name }) => {
      const stats = await getIfAvailable(`${parseTopic(name).path}/stats?excludePublishers=true&excludeConsumers=true`);
      return Object.entries(stats?.replication ?? {}).map(([cluster, one]) => ({ ...one, cluster, name }));
    }));
    return card("Replicated topics on this broker", [
      table([text("Topic", ({ name }) => topicLink(name)), ...replicatorColumns], rows.flat(),
        empty("Nothing is replicated", "Give a namespace more than one cluster, and its topics are copied to each.", "hulse admin namespaces set-clusters TENANT/NAMESPACE --clusters east,west")),
      page.count > TOPICS && muted(`The ${TOPICS} of ${count(page.count)} topics with the largest backlog are shown.`),
    ]);
  });
  const clusters = await Promise.all((await get("clusters")).map(async (/** @type {string} */ name) => ({ ...(await getIfAvailable(`clusters/${segment(name)}`)), name })));
  return [heading("Replication"), replicators, card("Clusters", table([
    text("Cluster", (one) => one.name),
    text("Broker URL", (one) => one.brokerServiceUrlTls || one.brokerServiceUrl),
    text("Web URL", (one) => one.serviceUrlTls || one.serviceUrl),
  ], clusters))];
}
