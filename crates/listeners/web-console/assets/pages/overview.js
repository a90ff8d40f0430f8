// The overview: the traffic of the cluster or of the user's tenants, the topics behind it, and what needs attention.

import { get, getIfAvailable, me, segment, server, topicList } from "../api.js";
import { listedBacklog, unconsumed } from "../backlog.js";
import { Traffic } from "../chart.js";
import { ago, bytes, count, rate } from "../format.js";
import { alertsCard, health } from "../health.js";
import { groupColumn, kafkaList, lagColumns } from "../kafka.js";
import { RecentLatency } from "../latency.js";
import { card, columns, empty, h, heading, lateRegion, link, muted, notice, number, reasonOf, table, text, tiles, topicLink, unanswered } from "../ui.js";
import { tenantCard } from "./tenants.js";

const WARNING_SHOWN_MS = 15 * 60_000;
const MAX_TENANTS = 8;

/** @param {import("../ui.js").View} view */
export async function overview(view) {
  const isOwn = !me.monitor;
  const [traffic, writes, reads] = [isOwn ? new Traffic() : await Traffic.from("history"), new RecentLatency(), new RecentLatency()];
  const name = text("Topic", (topic) => topicLink(topic.name));
  // The report waits for nodes that do not answer, and the figures do not wait for the report.
  const alerts = h("div", {}, columns(card("Open alerts", muted("…")), !isOwn && card("Node health", muted("…"))));
  const report = view.live(async () => (isOwn ? Promise.all(me.tenants.slice(0, MAX_TENANTS).map(ofTenant)) : health(await get("alerts"))));
  report.then((region) => alerts.replaceChildren(region), (error) => alerts.replaceChildren(notice("warn", "The alerts cannot be shown", reasonOf(error))));
  const figures = await view.live(async () => {
    const top = (/** @type {string} */ sort) => topicList(isOwn ? "all" : "", { sort, limit: "10", grouped: "true", kafkaLag: "true" });
    const [busiest, behind, latencies, log] = await Promise.all([
      top("msgRateIn"), top("backlogMessages"), isOwn ? null : get("latencies"), isOwn ? null : getIfAvailable("logs?level=warn&limit=1"),
    ]);
    const warning = log?.lines.find((/** @type {import("../api.js").Json} */ line) => line.time > Date.now() - WARNING_SHOWN_MS);
    if (latencies) {
      writes.add(latencies.write);
      reads.add(latencies.read);
    }
    const { totals } = busiest;
    traffic.add(totals, listedBacklog(totals), busiest.time);
    const sorted = (/** @type {string} */ figure, /** @type {string} */ sort) => link(figure, "topics", { sort });
    return [
      warning && notice(warning.level === "ERROR" ? "bad" : "warn", `The broker logged ${warning.level === "ERROR" ? "an error" : "a warning"} ${ago(warning.time)}`,
        link(warning.message, "logs", { tab: "log", level: "warn" })),
      unanswered(busiest.unanswered),
      tiles({
        "Messages in": sorted(traffic.now("msgInCounter"), "msgRateIn"),
        "Messages out": sorted(traffic.now("msgOutCounter"), "msgRateOut"),
        ...(latencies && { "Write p99": link(writes.p99(), "traces", { tab: "notable" }), "Read p99": reads.p99() }),
        Backlog: sorted(count(unconsumed(totals)), "backlogMessages"),
        Stored: sorted(bytes(totals.storageSize), "storageSize"),
        Producers: count(totals.producers),
        Consumers: count(totals.consumers + totals.kafkaReaders),
      }),
      traffic.charts(),
      columns(
        card("Busiest topics", table(
          [name, number("In/s", (topic) => rate(topic.msgRateIn)), number("Out/s", (topic) => rate(topic.msgRateOut))],
          busiest.topics,
          empty("No topic is in use", "Publish a message, and its topic appears here.", "hulse client produce greetings -m hello"),
        ), link("All topics", "topics")),
        card("Largest backlogs", table(
          [name, number("Consumers", (topic) => count(topic.consumers + topic.kafkaReaders)), number("Backlog", (topic) => count(unconsumed(topic)))],
          behind.topics.filter((/** @type {import("../api.js").Json} */ topic) => unconsumed(topic) > 0),
          empty("No backlog", "Every subscription and Kafka group has consumed all of its messages."),
        )),
      ),
    ];
  }, isOwn ? undefined : 2000);
  const lags = lateRegion(view, async () => {
    const behind = (await kafkaList("groups", { limit: "10", recent: "true" })).items.filter(({ lag }) => lag > 0);
    return behind.length > 0 && card("Largest Kafka lags", table([groupColumn, text("Topic", ({ topic }) => topicLink(topic)), ...lagColumns], behind));
  }, 10_000);
  return [heading("Overview", [], muted(isOwn ? "Topics of your namespaces" : `Topics of all brokers, latencies of ${server.broker}`)), alerts, figures, lags];
}

/** The alerts, the limits and the namespaces of a tenant that the user administers. @param {string} tenant */
async function ofTenant(tenant) {
  const [{ alerts }, own] = await Promise.all([get(`alerts/${segment(tenant)}`), tenantCard(tenant, true)]);
  return columns(alertsCard(alerts), own);
}
