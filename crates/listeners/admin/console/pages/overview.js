// The overview: the traffic of this broker, and the topics behind it.

import { get, getIfAvailable, topicList } from "../api.js";
import { Traffic } from "../chart.js";
import { ago, bytes, count, plural, rate } from "../format.js";
import { RecentLatency } from "../latency.js";
import { card, columns, empty, heading, link, muted, notice, number, table, text, tiles, topicLink } from "../ui.js";

const WARNING_SHOWN_MS = 15 * 60_000;

/** @param {import("../ui.js").View} view */
export async function overview(view) {
  const [traffic, writes, reads] = [new Traffic(), new RecentLatency(), new RecentLatency()];
  const name = text("Topic", (topic) => topicLink(topic.name));
  const figures = await view.live(async () => {
    const top = (/** @type {string} */ sort) => topicList("", { sort, limit: "10" });
    const [busiest, behind, latencies, bookies, log] = await Promise.all([
      top("msgRateIn"), top("msgBacklog"), get("latencies"), getIfAvailable("bookie-states"), getIfAvailable("logs?level=warn&limit=1"),
    ]);
    const warning = log?.lines.find((/** @type {import("../api.js").Json} */ line) => line.time > Date.now() - WARNING_SHOWN_MS);
    writes.add(latencies.write);
    reads.add(latencies.read);
    const impaired = Object.keys(bookies ?? {}).filter((id) => bookies[id] === "down" || bookies[id] === "readOnly");
    const { totals } = busiest;
    traffic.add(totals, totals.msgBacklog, busiest.time);
    const sorted = (/** @type {string} */ figure, /** @type {string} */ sort) => link(figure, "topics", { sort });
    return [
      impaired.length > 0 && notice("warn", `${plural(impaired.length, "bookie")} cannot take writes`, link(impaired.slice(0, 5).join(", "), "bookies")),
      warning && notice(warning.level === "ERROR" ? "bad" : "warn", `The broker logged ${warning.level === "ERROR" ? "an error" : "a warning"} ${ago(warning.time)}`,
        link(warning.message, "logs", { tab: "log", level: "warn" })),
      tiles({
        "Messages in": sorted(traffic.now("msgInCounter"), "msgRateIn"),
        "Messages out": sorted(traffic.now("msgOutCounter"), "msgRateOut"),
        "Write p99": link(writes.p99(), "traces", { tab: "notable" }),
        "Read p99": reads.p99(),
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
