// The open alerts and the health of the nodes. The server judges them; this words them and links each to its cause.

import { shortName } from "./api.js";
import { LIMITS, bytes, count, duration, plural } from "./format.js";
import { diagnoseLag } from "./kafka.js";
import { BOOKIE_STATES } from "./pages/bookie.js";
import { badge, card, columns, empty, h, link, muted, number, table, text, topicLink } from "./ui.js";

/** @typedef {import("./api.js").Json} Json */

const MAX_ALERTS = 10;
const MAX_NODES = 8;

const percent = (/** @type {number} */ share) => `${count(share * 100)} %`;

/** What each alert says about its value. @type {Record<string, (value: number) => string>} */
const SUMMARIES = {
  HulseServerDown: () => "Down, or not answering",
  HulsePublishLatencyP99High: (seconds) => `The p99 of publishes is up to ${count(seconds * 1000)} ms`,
  HulsePublishLatencyP95High: (seconds) => `The p95 of publishes is up to ${count(seconds * 1000)} ms`,
  HulseBacklogHigh: (entries) => `At least ${plural(entries, "message")} behind`,
  HulseKafkaLagHigh: (records) => `${plural(records, "record")} behind`,
  HulseKafkaGroupStalled: (seconds) => `Stands still at a record that is ${duration(seconds)} old`,
  HulseBacklogSizeHigh: (size) => `The backlog takes ${bytes(size)}`,
  HulseBacklogNearTimeQuota: (share) => `The backlog is at ${percent(share)} of its time quota`,
  HulseBacklogNearSizeQuota: (share) => `The backlog is at ${percent(share)} of its size quota`,
  HulseTenantNearLimit: (share) => `The tenant is at ${percent(share)} of its limit`,
  HulseTenantRateLimited: () => "The tenant's clients wait for its rate limit",
  HulseTenantWaitsForBuffer: () => "The tenant's publishers wait for the publish buffer",
  HulseUnackedMessagesHigh: (share) => `At ${percent(share)} of the default limit of unacknowledged messages`,
  HulseSubscriptionBlocked: () => "Blocked by unacknowledged messages",
  HulseRedeliveryHigh: (share) => `${percent(share)} of the deliveries are redeliveries`,
  HulseTopicCompactionFailed: () => "The last compaction has failed",
  HulseMessagesPossiblyLost: () => "Messages that were confirmed from memory may be lost",
  HulseBookieAddLatencyHigh: (ms) => `1 % of the writes take over ${count(ms)} ms`,
  HulseBookieReadLatencyHigh: (ms) => `1 % of the reads take over ${count(ms)} ms`,
  HulseJournalSyncSlow: (ms) => `1 % of the fsyncs take over ${count(ms)} ms`,
  HulseBookieNotWritable: () => "Accepts no writes",
  HulseTooFewWritableBookies: (missing) => `A new ledger lacks ${plural(missing, "writable bookie")}`,
  HulseStandaloneReadOnly: () => "Accepts no messages: the disk is full or failing",
  HulseBookieDiskFilling: (used) => `A disk is ${count(used)} % full`,
  HulseDiskFullSoon: (minusSeconds) => `A disk will be full in ${duration(-minusSeconds)} at the present rate`,
  HulseMetadataStoreFilling: (used) => `etcd has used ${count(used)} % of its quota`,
  HulseMetadataStoreFullSoon: (minusSeconds) => `etcd will be full in ${duration(-minusSeconds)} at the present rate`,
  HulseReplicaLagging: (size) => `Lacks ${bytes(size)} of confirmed messages`,
  HulseLedgersUnderReplicated: (ledgers) => `${plural(ledgers, "ledger")} with too few copies`,
  HulseReplicationDelayed: (seconds) => `The remote cluster is ${duration(seconds)} behind`,
  HulseReplicationDisconnected: () => "Cannot send to the remote cluster",
  HulseUpgradeNotFinalized: () => "The upgrade is not finalized, so its new formats and defaults are off",
};

/** @param {Json} report The response of `alerts`. */
export const health = (report) => columns(alertsCard(report.alerts), nodesCard(report));

/** @param {Record<string, {count: number, worst: Json[]}>} alerts */
function alertsCard(alerts) {
  const cases = Object.entries(alerts).flatMap(([name, { worst }]) => worst.map((one) => ({ ...one, name })));
  const isCritical = (/** @type {Json} */ one) => one.severity === "critical";
  const shown = [...cases.filter(isCritical), ...cases.filter((one) => !isCritical(one))].slice(0, MAX_ALERTS);
  const total = Object.values(alerts).reduce((sum, one) => sum + one.count, 0);
  return card("Open alerts", [
    table([
      text("Alert", (one) => [h("div", {}, SUMMARIES[one.name]?.(one.value)), h("small", { class: "muted" }, one.name)]),
      text("Where", (one) => h("div", { class: "where" }, cause(one))),
      number("Severity", (one) => badge(one.severity, isCritical(one) ? "bad" : "warn")),
    ], shown, empty("No alert is open", "The rules cover the loaded topics, Kafka's groups, the brokers and the bookies.")),
    total > shown.length && muted(`${shown.length} of ${count(total)} are shown, critical ones first.`),
  ]);
}

/** The link to the page that shows the cause. @param {Json} alert */
function cause({ name, topic, subscription, remoteCluster, bookie, broker, tenant, resource, group, stall }) {
  if (resource !== undefined) return [link(tenant, "tenants", { filter: tenant }), muted(LIMITS[resource] ?? resource)];
  if (group !== undefined) return [link(`${group} on ${shortName(topic)}`, "group", { tenant, group }), stall && muted(diagnoseLag({ stall }).title)];
  if (subscription !== undefined) return link(`${subscription} on ${shortName(topic)}`, "subscription", { topic, name: subscription });
  if (topic) return [topicLink(topic), remoteCluster && ` to ${remoteCluster}`];
  if (name.startsWith("HulseMetadataStore")) return link("Metadata store", "bookies");
  if (name === "HulseUpgradeNotFinalized") return h("code", {}, "hulse admin cluster-version finalize");
  if (!broker) return link(bookie ?? "Bookies", "bookies");
  return name === "HulseServerDown" ? link(broker, "brokers") : link("Slow publishes", "traces", { tab: "notable" });
}

/** @param {{brokers: Record<string, string | null>, bookies: Record<string, string>, unanswered: Record<string, string>}} report */
function nodesCard({ brokers, bookies, unanswered }) {
  const nodes = [
    ...Object.entries(brokers).map(([id, problem]) => ({ id, kind: "Broker", page: "brokers", problem, state: problem ? ["unhealthy", "bad"] : ["running", "good"] })),
    ...Object.entries(bookies).map(([id, state]) => ({ id, kind: "Bookie", page: "bookies", problem: null, state: BOOKIE_STATES[state] })),
  ];
  const [healthy, impaired] = [nodes.filter(({ state }) => state[1] === "good"), nodes.filter(({ state }) => state[1] !== "good")];
  const unwritable = impaired.filter(({ kind }) => kind === "Bookie").length;
  return card("Node health", [
    table([
      text("Node", ({ id, page, problem }) => [link(id, page), problem && muted(problem)]),
      text("Kind", ({ kind }) => kind),
      number("State", ({ state }) => badge(state[0], state[1])),
    ], [...impaired, ...healthy], null, Math.max(MAX_NODES, impaired.length)),
    Object.entries(unanswered).slice(0, 3).map(([what, reason]) => muted(`${what} is left out of the alerts: ${reason}`)),
  ], unwritable > 0 && badge(`${plural(unwritable, "bookie")} cannot take writes`, "warn"), muted(`${healthy.length} of ${nodes.length} in service`));
}
