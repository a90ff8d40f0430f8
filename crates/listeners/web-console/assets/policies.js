// The policies of a namespace or topic: the value in effect, where it comes from, and forms to change it.

import { getExact, getIfAvailable, namespacePath, numberOf, request, server } from "./api.js";
import { ask } from "./dialog.js";
import { badge, card, changeButton, changeColumn, checkbox, facts, h, input, muted, row, table, text } from "./ui.js";

/** @typedef {import("./api.js").Json} Json */
/**
 * @typedef {object} Policy
 * @property {string} title
 * @property {string} path Below a namespace.
 * @property {string} [topicPath] Below a topic, if it differs.
 * @property {Json} example The value that its form starts with, which also gives the fields and their types.
 * @property {string[]} keys The configuration keys that hold the broker's default.
 */

const RATE = { dispatchThrottlingRateInMsg: -1, dispatchThrottlingRateInByte: -1, ratePeriodInSecond: 1 };

/** @type {Policy[]} */
const POLICIES = [
  { title: "Retention", path: "retention", example: { retentionTimeInMinutes: 1440, retentionSizeInMB: -1 }, keys: ["defaultRetentionTimeInMinutes", "defaultRetentionSizeInMB"] },
  { title: "Message TTL in seconds", path: "messageTTL", example: 86_400, keys: ["ttlDurationDefaultInSeconds"] },
  { title: "Deduplication", path: "deduplication", topicPath: "deduplicationEnabled", example: true, keys: ["brokerDeduplicationEnabled"] },
  { title: "Persistence", path: "persistence", example: { bookkeeperEnsemble: 2, bookkeeperWriteQuorum: 2, bookkeeperAckQuorum: 2 }, keys: [] },
  { title: "Write cache in milliseconds", path: "writeCache", example: 20, keys: [] },
  { title: "Producers per topic", path: "maxProducersPerTopic", topicPath: "maxProducers", example: 100, keys: ["maxProducersPerTopic"] },
  { title: "Consumers per topic", path: "maxConsumersPerTopic", topicPath: "maxConsumers", example: 100, keys: ["maxConsumersPerTopic"] },
  { title: "Unacknowledged per consumer", path: "maxUnackedMessagesPerConsumer", topicPath: "maxUnackedMessagesOnConsumer", example: 50_000, keys: ["maxUnackedMessagesPerConsumer"] },
  { title: "Unacknowledged per subscription", path: "maxUnackedMessagesPerSubscription", topicPath: "maxUnackedMessagesOnSubscription", example: 200_000, keys: ["maxUnackedMessagesPerSubscription"] },
  { title: "Dispatch rate per topic", path: "dispatchRate", example: RATE, keys: ["dispatchThrottlingRatePerTopicInMsg", "dispatchThrottlingRatePerTopicInByte"] },
  { title: "Dispatch rate per subscription", path: "subscriptionDispatchRate", example: RATE, keys: ["dispatchThrottlingRatePerSubscriptionInMsg", "dispatchThrottlingRatePerSubscriptionInByte"] },
];

/** The policies of a namespace, or of one of its topics.
 * @param {import("./ui.js").View} view @param {string} namespace @param {import("./api.js").Topic} [topic] */
export function policies(view, namespace, topic) {
  const level = topic ? "Topic" : "Namespace";
  const inNamespace = (/** @type {Policy} */ policy) => `namespaces/${namespacePath(namespace)}/${policy.path}`;
  const pathOf = (/** @type {Policy} */ policy) => (topic ? `${topic.path}/${policy.topicPath ?? policy.path}` : inNamespace(policy));

  /** @param {Policy} policy @param {Json} configuration */
  async function lookUp(policy, configuration) {
    const path = pathOf(policy);
    const levels = topic ? { Topic: path, "Topic, global": `${path}?isGlobal=true`, Namespace: inNamespace(policy) } : { Namespace: path };
    for (const [origin, at] of Object.entries(levels)) {
      const value = await getExact(at);
      if (value !== null) return { policy, origin, value };
    }
    const ofBroker = policy.path === "persistence" ? server.persistence : configuration && Object.fromEntries(policy.keys.map((key) => [key, configuration[key]]));
    const value = policy.path === "writeCache" ? null : topic ? await getExact(`${path}?applied=true`) : ofBroker;
    return { policy, origin: "Broker default", value };
  }

  /** @param {Policy} policy @param {Json} current */
  function edit(policy, current) {
    const isScalar = typeof policy.example !== "object";
    const start = isScalar ? { value: current ?? policy.example } : { ...policy.example, ...current };
    const names = isScalar ? ["value"] : Object.keys(policy.example);
    const fields = names.map((name) => typeof start[name] === "boolean"
      ? checkbox("Enabled", name, start[name])
      : input(isScalar ? policy.title : name, name, { type: "number", value: start[name], required: true }));
    ask(`${policy.title} of ${topic?.local ?? namespace}`, "Save", fields, async (values) => {
      const given = Object.fromEntries(names.map((name) => [name, typeof start[name] === "boolean" ? name in values : numberOf(values[name])]));
      // A topic's TTL is the only policy that is sent in the query.
      const query = topic && policy.path === "messageTTL" ? `?messageTTL=${given.value}` : "";
      await request("POST", pathOf(policy) + query, isScalar ? given.value : { ...start, ...given });
      return `${policy.title} is saved.`;
    });
  }

  /** @param {Policy} policy */
  const remove = (policy) => ask(`Remove ${policy.title.toLowerCase()}`, "Remove", [muted("The inherited value will apply.")], async () => {
    await request("DELETE", pathOf(policy));
    return `${policy.title} is inherited again.`;
  });

  return view.live(async () => {
    const configuration = topic ? null : await defaults();
    return card("Policies", table([
      text("Policy", ({ policy }) => policy.title),
      text("In effect", ({ policy, value }) => describe(policy, value)),
      text("Set by", ({ origin }) => badge(origin, origin === level ? "good" : "")),
      ...changeColumn(({ policy, origin, value }) => row(
        origin === level && changeButton("Remove", () => remove(policy)),
        changeButton("Edit", () => edit(policy, topic || origin === level || policy.keys.length === 0 ? value : null)))),
    ], await Promise.all(POLICIES.map((policy) => lookUp(policy, configuration)))));
  }, Infinity);
}

/** The policies in which two namespaces differ. @param {string[]} namespaces */
export async function differences(namespaces) {
  const both = await Promise.all(namespaces.map(async (name) => flatten(await getExact(`namespaces/${namespacePath(name)}`))));
  const names = [...new Set(both.flatMap((one) => [...one.keys()]))].filter((name) => both[0].get(name) !== both[1].get(name)).sort();
  return card("Differences", table([
    text("Policy", (name) => name),
    ...namespaces.map((namespace, index) => text(namespace, (name) => h("div", { class: "wrap" }, both[index].get(name) ?? badge("not set")))),
  ], names, muted("Both namespaces have the same policies and permissions.")));
}

/** The values that are set in nested objects, as text by their paths. @param {Json} value @returns {Map<string, string>} */
function flatten(value, path = "") {
  if (value === null || value.length === 0) return new Map();
  if (typeof value !== "object" || Array.isArray(value)) return new Map([[path, [value].flat().sort().join(", ")]]);
  return new Map(Object.entries(value).flatMap(([name, one]) => [...flatten(one, path ? `${path}.${name}` : name)]));
}

/** The broker's configuration with its dynamic changes, or `null` if the user may not read it. */
async function defaults() {
  const atStart = await getIfAvailable("brokers/configuration/runtime");
  return atStart && { ...atStart, ...(await getIfAvailable("brokers/configuration/values")) };
}

/** @param {Policy} policy @param {Json} value */
function describe(policy, value) {
  if (policy.path === "writeCache") return value > 0 ? `Confirmed from memory, synced within ${value} ms` : "Off: synced before it is confirmed";
  if (value === null) return "–";
  // Each policy that is a single number is a limit, which 0 turns off.
  const shown = (/** @type {Json} */ one) => (typeof policy.example === "number" && String(one) === "0" ? "0 (no limit)" : String(one ?? "–"));
  if (typeof value !== "object") return shown(value);
  return facts(Object.fromEntries(Object.entries(value).map(([name, one]) => [name, shown(one)])));
}
