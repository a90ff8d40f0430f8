// The functions, sources and sinks of a namespace, with the state, the last error and the log of their instances.

import { fullTopicName, get, getIfAvailable, me, namespacePath, request, segment, server, someNamespaces } from "../api.js";
import { ask } from "../dialog.js";
import { count, plural } from "../format.js";
import { badge, card, changeButton, empty, h, heading, input, link, linkForm, muted, namespaceInput, notice, number, reasonOf, row, table, tabs, text, topicLink } from "../ui.js";
import { createConnector } from "./connector.js";

/** @typedef {import("../api.js").Json} Json */
/**
 * @typedef {object} Kind
 * @property {string} noun
 * @property {string} advice For the empty page.
 * @property {string} command
 * @property {Record<string, string>} counters The field of the status for each column.
 * @property {string} own What the status calls the exceptions of the code, in contrast to those of the system.
 */

const PAGE = 20;

/** By the value of the parameter `tab`. @type {Record<string, Kind>} */
const KINDS = {
  "": {
    noun: "function",
    advice: "A function runs your code on every message of a topic.",
    command: "hulse admin functions create --py shout.py --classname shout --inputs words --output loud",
    counters: { Received: "numReceived", Processed: "numSuccessfullyProcessed" },
    own: "User",
  },
  sources: {
    noun: "source",
    advice: "A source publishes what it reads from another system.",
    command: "hulse admin sources create --name people --source-type data-generator --destination-topic-name people",
    counters: { Read: "numReceivedFromSource", Published: "numWritten" },
    own: "Source",
  },
  sinks: {
    noun: "sink",
    advice: "A sink writes the messages of topics to another system.",
    command: "hulse admin sinks available-sinks",
    counters: { Received: "numReadFromPulsar", Written: "numWrittenToSink" },
    own: "Sink",
  },
};

/** @param {import("../ui.js").View} view */
export async function functions(view) {
  const [namespace, kind] = [view.param("namespace", me.namespace), KINDS[Object.hasOwn(KINDS, view.param("tab")) ? view.param("tab") : ""]];
  const root = `/admin/v3/${kind.noun}s/${namespacePath(namespace)}`;
  if (view.param("log")) {
    const [name, instance] = [view.param("log"), view.param("instance", "0")];
    const crumbs = [link("Functions and connectors", "functions", { namespace, tab: view.param("tab") })];
    return [heading(name, crumbs), await view.live(() => logCard(`${root}/${segment(name)}/${segment(instance)}/log`, instance))];
  }
  const list = await view.live(async () => {
    /** @type {string[]} */
    const all = await get(root);
    const names = all.filter((name) => name.includes(view.param("filter"))).sort();
    // Listing needs the same permission as creating.
    const create = kind.noun !== "function" && !server.readOnly && row(changeButton(`Create ${kind.noun}`, () => createConnector(kind.noun, namespace), "primary"));
    if (all.length === 0) return [create, empty(`No ${kind.noun}s here`, kind.advice, kind.command)];
    if (names.length === 0) return [create, empty(`No ${kind.noun} matches`, `No name contains "${view.param("filter")}".`)];
    const cards = await Promise.all(names.slice(0, PAGE).map((name) => cardOf(view, kind, `${root}/${segment(name)}`, name)));
    return [create, cards, names.length > PAGE && muted(`${PAGE} of ${plural(names.length, kind.noun)} are shown. Filter to find the others.`)];
  }).catch((error) => {
    if (error.kind === "unauthenticated" || error.kind === "unreachable") throw error;
    return notice("warn", `The ${kind.noun}s cannot be listed`, reasonOf(error));
  });
  const filter = input("Name contains", "filter", { type: "search", value: view.param("filter") });
  return [
    heading("Functions and connectors"),
    linkForm(view, "Show", {}, namespaceInput(namespace, await someNamespaces()), filter),
    tabs(view, { "": "Functions", sources: "Sources", sinks: "Sinks" }),
    list,
  ];
}

/** @param {string} path @param {string} instance */
async function logCard(path, instance) {
  const { workerId, lines } = await get(path);
  return card(`Log of instance ${instance}`, lines.length === 0
    ? empty("No output", `The instance has written nothing to its standard output or error on ${workerId}.`)
    : [h("div", { class: "log", tabindex: 0, role: "region", "aria-label": "Log" }, h("pre", {}, lines.join("\n"))), muted(`The newest ${plural(lines.length, "line")} on ${workerId}.`)]);
}

/** @param {import("../ui.js").View} view @param {Kind} kind @param {string} path @param {string} name */
async function cardOf(view, { counters, own }, path, name) {
  const [config, status] = await Promise.all([getIfAvailable(path), getIfAvailable(`${path}/status`)]);
  if (!config || !status) return card(name, muted("Its status is not available."));
  const action = (/** @type {string} */ verb) => changeButton(verb, () => ask(`${verb} ${name}`, verb, [muted("This applies to all of its instances.")], async () => {
    await request("POST", `${path}/${verb.toLowerCase()}`);
    return `${name} is ${verb === "Stop" ? "stopped" : `${verb.toLowerCase()}ed`}.`;
  }));
  const lastError = (/** @type {Json} */ one) =>
    one.error || (one[`latest${own}Exceptions`]?.at(-1) ?? one.latestSystemExceptions?.at(-1))?.exceptionString;
  // A connector that cannot reach its target runs on, and has an error.
  const state = (/** @type {Json} */ one) => (!one.running ? badge("not running", "warn") : one.error ? badge("failing", "bad") : badge("running", "good"));
  return card(name, [
    flow(config),
    table([
      text("Instance", (one) => one.instanceId),
      text("State", (one) => state(one.status)),
      text("Worker", (one) => one.status.workerId),
      ...Object.entries(counters).map(([title, field]) => number(title, (one) => count(one.status[field]))),
      number("Errors", (one) => count(one.status[`num${own}Exceptions`] + one.status.numSystemExceptions)),
      number("Restarts", (one) => count(one.status.numRestarts)),
      text("Last error", (one) => (lastError(one.status) ? h("pre", {}, lastError(one.status).slice(-600)) : "–")),
      number("Output", (one) => h("a", { href: view.link({ log: name, instance: String(one.instanceId) }) }, "Log")),
    ], status.instances),
  ], status.numRunning < status.numInstances && action("Start"), action("Restart"), action("Stop"));
}

/** Says where the messages come from and where they go. @param {Json} config */
function flow(config) {
  const type = /^builtin:\/\/(.*)/.exec(config.archive ?? "")?.[1];
  const inputs = Object.entries(config.inputSpecs ?? {}).map(([name, spec], index) =>
    [index > 0 && ", ", spec.regexPattern || spec.isRegexPattern ? h("code", {}, name) : topicLink(fullTopicName(name))]);
  const output = config.output ?? config.topicName;
  return muted(type && [badge(type), " "], inputs.length > 0 && ["Reads ", inputs, ". "], Boolean(output) && ["Writes ", topicLink(fullTopicName(output)), ". "],
    Boolean(config.logTopic) && !server.hidesPayloads && link("Read its log topic", "topic", { topic: fullTopicName(config.logTopic), tab: "messages" }));
}
