// The overview: the traffic of this broker, and the topics behind it.

import { topicList } from "../api.js";
import { Traffic } from "../chart.js";
import { bytes, count, rate } from "../format.js";
import { card, columns, empty, heading, link, muted, number, table, text, tiles, topicLink } from "../ui.js";

/** @param {import("../ui.js").View} view */
export async function overview(view) {
  const traffic = new Traffic();
  const name = text("Topic", (topic) => topicLink(topic.name));
  const figures = await view.live(async () => {
    const top = (/** @type {string} */ sort) => topicList("", { sort, limit: "10" });
    const [busiest, behind] = await Promise.all([top("msgRateIn"), top("msgBacklog")]);
    const { totals } = busiest;
    traffic.add(totals, totals.msgBacklog);
    const sorted = (/** @type {string} */ figure, /** @type {string} */ sort) => link(figure, "topics", { sort });
    return [
      tiles({
        "Messages in": sorted(traffic.now("msgInCounter"), "msgRateIn"),
        "Messages out": sorted(traffic.now("msgOutCounter"), "msgRateOut"),
        Backlog: sorted(count(totals.msgBacklog), "msgBacklog"),
        Stored: sorted(bytes(totals.storageSize), "storageSize"),
        Producers: count(totals.producers),
        Consumers: count(totals.consumers),
      }),
      traffic.charts(),
      columns(
        card("Busiest topics", table(
          [name, number("In/s", (topic) => rate(topic.msgRateIn)), number("Out/s", (topic) => rate(topic.msgRateOut))],
          busiest.topics,
          empty("No topic is in use", "Publish a message, and its topic appears here.", "hulse client produce greetings -m hello"),
        ), link(`All ${count(busiest.count)}`, "topics")),
        card("Largest backlogs", table(
          [name, number("Consumers", (topic) => count(topic.consumers)), number("Backlog", (topic) => count(topic.msgBacklog))],
          behind.topics.filter((/** @type {import("../api.js").Json} */ topic) => topic.msgBacklog > 0),
          empty("No backlog", "Every subscription has acknowledged all of its messages."),
        )),
      ),
    ];
  }, 2000);
  return [heading("Overview", [], muted(`Topics loaded on ${location.host}`)), figures];
}
