// The open alerts and the health of the nodes. The server judges and words them; this links each to its cause.

import { shortName } from "./api.js";
import { LIMITS, count, plural } from "./format.js";
import { diagnoseLag } from "./kafka.js";
import { BOOKIE_STATES } from "./pages/bookie.js";
import { badge, card, columns, empty, h, link, muted, number, table, text, topicLink } from "./ui.js";

/** @typedef {import("./api.js").Json} Json */

const MAX_ALERTS = 10;
const MAX_SYMPTOMS = 3;
const MAX_NODES = 8;

/** @param {Json} report The response of `alerts`. */
export const health = (report) => columns(alertsCard(report.alerts), nodesCard(report));

/** @param {Record<string, {count: number, worst: Json[], symptoms?: Json[]}>} alerts */
export function alertsCard(alerts) {
  const cases = Object.entries(alerts).flatMap(([name, { worst, symptoms = [] }]) => worst.map((one, index) => ({ ...one, name, symptoms: index === 0 ? symptoms : [] })));
  const isCritical = (/** @type {Json} */ one) => one.severity === "critical";
  const shown = [...cases.filter(isCritical), ...cases.filter((one) => !isCritical(one))].slice(0, MAX_ALERTS);
  const total = Object.values(alerts).reduce((sum, one) => sum + one.count, 0);
  return card("Open alerts", [
    table([
      text("Alert", (one) => [h("div", {}, one.cause), ...one.symptoms.slice(0, MAX_SYMPTOMS).map(symptom), h("details", {}, h("summary", { class: "muted" }, one.name), one.cure)]),
      text("Where", (one) => h("div", { class: "where" }, cause(one))),
      number("Severity", (one) => badge(one.severity, isCritical(one) ? "bad" : "warn")),
    ], shown, empty("No alert is open", "The checks cover topics, groups, functions, servers, certificates and the metadata store.")),
    total > shown.length && muted(`${shown.length} of ${count(total)} are shown, critical ones first.`),
  ]);
}

/** What clients experience because of an alert. @param {Json} one */
const symptom = (one) => h("div", { class: "muted" }, `Symptom: ${one.cause}`);

/** The link to the page that shows the cause. @param {Json} alert */
function cause({ name, topic, subscription, remoteCluster, bookie, broker, tenant, resource, group, stall, fqfn, server, member }) {
  if (fqfn !== undefined) return link(fqfn, "functions");
  if ((server ?? member) !== undefined) return server ?? member;
  if (resource !== undefined) return [link(tenant, "tenants", { filter: tenant }), muted(LIMITS[resource] ?? resource)];
  if (group !== undefined) return [link(`${group} on ${shortName(topic)}`, "group", { tenant, group }), stall && muted(diagnoseLag({ stall }).title)];
  if (subscription !== undefined) return link(`${subscription} on ${shortName(topic)}`, "subscription", { topic, name: subscription });
  if (topic) return [topicLink(topic), remoteCluster && ` to ${remoteCluster}`];
  if (tenant !== undefined) return link(tenant, "tenants", { filter: tenant });
  if (name.startsWith("HulseMetadataStore")) return link("Metadata store", "bookies");
  if (name === "HulseUpgradeNotFinalized") return h("code", {}, "hulse admin cluster-version finalize");
  if (name === "HulseAuthenticationFailures") return "The log of the brokers";
  if (["HulseBrokersUnbalanced", "HulseBundlesMoveOften"].includes(name)) return link("Brokers", "brokers");
  if (!broker) return link(bookie ?? "Bookies", "bookies");
  return name.startsWith("HulsePublishLatency") ? link("Slow publishes", "traces", { tab: "notable" }) : link(broker, "brokers");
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
