// The subjects of a namespace's schema registry, their versions, and the differences between two versions.

import { get, getIfAvailable, me, namespacePath, segment, someNamespaces } from "../api.js";
import { indent } from "../decode.js";
import { differenceView, differences } from "../diff.js";
import { plural } from "../format.js";
import { badge, card, empty, facts, h, heading, input, link, linkForm, muted, namespaceInput, notice, number, select, table, text, topicLink } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../ui.js").View} View */

const PAGE = 25;

/** @param {string} namespace */
const registry = (namespace) => `/schema-registry/${namespacePath(namespace)}`;

/** The registry leaves out the default. @param {Json} version */
const formatOf = (version) => version.schemaType ?? "AVRO";

/** @param {View} view */
export async function subjects(view) {
  const [namespace, filter, after] = [view.param("namespace", me.namespace), view.param("filter"), view.param("after")];
  const root = registry(namespace);
  const list = await view.live(async () => {
    /** @type {string[]} */
    const all = await get(`${root}/subjects`);
    if (all.length === 0) return empty("No subjects here", "A serializer of Confluent's registers one with its first record. Give it this URL:", location.origin + root);
    const names = all.filter((name) => name.toLowerCase().includes(filter.toLowerCase())).sort();
    const left = names.filter((name) => name > after);
    const rows = await Promise.all(left.slice(0, PAGE).map(async (name) => ({ name, latest: await getIfAvailable(`${root}/subjects/${segment(name)}/versions/latest`) })));
    const go = (/** @type {string} */ title, /** @type {string} */ to) => h("a", { class: "button", href: view.link({ after: to }) }, title);
    return card(`${plural(names.length, "subject")} in ${namespace}`, table([
      text("Subject", ({ name }) => link(name, "subject", { namespace, name })),
      text("Format", ({ latest }) => (latest ? badge(formatOf(latest)) : "–")),
      number("Latest version", ({ latest }) => latest?.version ?? "–"),
      number("Schema id", ({ latest }) => latest?.id ?? "–"),
    ], rows, empty("No subject matches", `No name contains "${filter}".`)), after && go("First page", ""), left.length > PAGE && go("Next page", left[PAGE - 1]));
  }, Infinity).catch((error) => {
    if (error.kind !== "denied" && error.kind !== "missing") throw error;
    return notice("warn", "The subjects cannot be listed", error.message);
  });
  return [
    heading("Subjects"),
    linkForm(view, "Show", { after: "" }, namespaceInput(namespace, await someNamespaces()), input("Name contains", "filter", { type: "search", value: filter })),
    list,
  ];
}

/** @param {View} view */
export async function subject(view) {
  const [namespace, name] = [view.param("namespace", me.namespace), view.param("name")];
  const [root, path] = [registry(namespace), `${registry(namespace)}/subjects/${segment(name)}/versions`];
  /** @type {string[]} */
  const versions = (await get(path)).map(String);
  const chosen = view.param("version", versions.at(-1));
  const other = view.param("compare", versions[versions.indexOf(chosen) - 1] ?? "none");
  const topic = /^([^/]+)-(?:key|value)$/.exec(name)?.[1];
  const [shown, earlier, config, isTopic] = await Promise.all([
    get(`${path}/${segment(chosen)}`),
    other !== "none" && get(`${path}/${segment(other)}`),
    getIfAvailable(`${root}/config/${segment(name)}?defaultToGlobal=true`),
    topic && getIfAvailable(`persistent/${namespacePath(namespace)}/${segment(topic)}/partitions`),
  ]);
  const titles = Object.fromEntries(versions.map((one) => [one, `Version ${one}`]));
  const form = linkForm(view, "Show", {}, select("Version", "version", chosen, titles), select("Compare with", "compare", other, { ...titles, none: "Nothing" }));
  const references = (shown.references ?? []).map((/** @type {Json} */ one) =>
    h("div", {}, `${one.name}: `, link(`${one.subject}, version ${one.version}`, "subject", { namespace, name: one.subject, version: String(one.version) })));
  return [
    heading(name, [link("Subjects", "subjects"), link(namespace, "subjects", { namespace })]),
    form,
    earlier && comparison(earlier, shown),
    card(`Version ${shown.version}`, [facts({
      Format: formatOf(shown),
      "Schema id": shown.id,
      Compatibility: config?.compatibilityLevel,
      Topic: Boolean(isTopic) && topicLink(`persistent://${namespace}/${topic}`),
      References: references.length > 0 && references,
    }), h("pre", {}, indent(shown.schema))]),
  ];
}

/** References are compared too, because they can be all that a version changes. @param {Json} before @param {Json} after */
function comparison(before, after) {
  const textOf = (/** @type {Json} */ { schema, references = [] }) =>
    [indent(schema).trimEnd(), ...references.map((/** @type {Json} */ one) => `Reference ${one.name}: ${one.subject}, version ${one.version}`)].join("\n");
  const lines = differences(textOf(before), textOf(after));
  const isSame = lines.every(({ sign }) => sign === " ");
  return card(`Changes from version ${before.version} to ${after.version}`, isSame ? muted("The versions are the same.") : differenceView(lines));
}

/** Links to the subjects of a topic's keys and values. @param {import("../api.js").Topic} topic Not a partition. */
export async function subjectLinks({ namespace, name }) {
  const names = ["value", "key"].map((part) => `${name.split("/").at(-1)}-${part}`);
  const found = await Promise.all(names.map((one) => getIfAvailable(`${registry(namespace)}/subjects/${segment(one)}/versions`)));
  return names.filter((_, at) => found[at]).map((one) => h("span", {}, "Subject ", link(one, "subject", { namespace, name: one })));
}
