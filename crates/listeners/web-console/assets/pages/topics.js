// The list of topics. The server filters, sorts and pages it.

import { allowed } from "../allowed.js";
import { me, namespacePath, parseTopic, request, someNamespaces, storedName, topicList } from "../api.js";
import { unconsumed } from "../backlog.js";
import { ask } from "../dialog.js";
import { bytes, count, plural, rate } from "../format.js";
import { badge, card, changeButton, empty, h, heading, href, input, linkForm, muted, namespaceInput, number, row, table, text, topicLink, unanswered } from "../ui.js";
import { scalableTopics } from "./scalable.js";

/** @param {import("../ui.js").View} view */
export async function topics(view) {
  const [namespace, sort] = [view.param("namespace"), view.param("sort", "name")];
  const oninput = (/** @type {Event & {target: HTMLInputElement}} */ event) => {
    history.replaceState(null, "", view.link({ filter: event.target.value, after: "" }));
    clearTimeout(typing);
    typing = setTimeout(() => dispatchEvent(new Event("changed")), 50);
  };
  let typing = 0;
  /** What the list shows. @type {{filter: string, time: string} | undefined} */
  let shown;
  /** @type {(column: import("../ui.js").Column, by: string) => import("../ui.js").Column} */
  const sortable = (column, by) => ({
    ...column,
    sortLink: view.link({ sort: by, after: "" }),
    sorted: by === sort && (by === "name" ? "ascending" : "descending"),
  });
  /** @type {(title: string, field: string, format: (value: number) => string) => import("../ui.js").Column} */
  const figure = (title, field, format) => number(title, (topic) => (topic.loaded ? format(topic[field]) : "–"));

  const listing = view.live(async () => {
    const [filter, after] = [view.param("filter"), view.param("after")];
    // A key stroke narrows the list that is shown, so the server need not collect its figures again.
    const age = shown && shown.filter !== filter && { time: shown.time };
    const page = await topicList(namespace || "all", { sort, filter, limit: "50", owners: "true", kafkaLag: "true", ...(after && { after }), ...age });
    shown = { filter, time: String(page.time) };
    const nothing = filter
      ? empty("No topic matches", `No name contains "${filter}".`)
      : empty("No topics here", namespace ? "Create one, or just publish to it." : "There is none in the namespaces in which your role may produce or consume.");
    const rows = table([
      sortable(text("Topic", ({ name, partitioned }) => [
        namespace ? topicLink(name, parseTopic(name).local) : topicLink(name), " ",
        partitioned && badge("partitioned"), Boolean(namespace) && name.startsWith("non-") && badge("non-persistent"),
      ]), "name"),
      sortable(figure("In/s", "msgRateIn", rate), "msgRateIn"),
      sortable(figure("Out/s", "msgRateOut", rate), "msgRateOut"),
      sortable(number("Backlog", (topic) => (topic.loaded || topic.kafkaLag > 0 ? count(unconsumed(topic)) : "–")), "backlogMessages"),
      ...(page.totals.kafkaLag > 0 ? [number("Kafka lag", ({ kafkaLag }) => count(kafkaLag))] : []),
      sortable(figure("Stored", "storageSize", bytes), "storageSize"),
      figure("Producers", "producers", count),
      number("Consumers", ({ loaded, consumers, kafkaReaders }) => (loaded ? count(consumers + kafkaReaders) : "–")),
      number("Owner", ({ owners }) => ownersOf(owners)),
    ], page.topics, nothing);
    const go = (/** @type {string} */ title, /** @type {string} */ to) => h("a", { class: "button", href: view.link({ after: to }) }, title);
    return card(`${plural(page.count, "topic")} ${namespace ? `in ${namespace}` : "in your namespaces"}`,
      [unanswered(page.unanswered), rows, muted("A topic has figures while a broker has it loaded. Its backlog includes the lag of all its Kafka groups. Rates are averages over the last statistics interval. Clients are counted on the partition that has the most, and Kafka's consumers on the broker that has the most. A topic gets an owner when it is used.")],
      row(after && go("First page", ""), page.next && go("Next page", page.next)));
  });
  const path = namespacePath(namespace || me.namespace);
  const rights = allowed({ create: `PUT persistent/${path}/new`, seePolicies: `GET namespaces/${path}` });
  const [list, suggestions, may, scalable] = await Promise.all([listing, someNamespaces(), rights, Boolean(namespace) && scalableTopics(namespace)]);
  return [
    heading("Topics", [], Boolean(namespace) && may.seePolicies && h("a", { class: "button", href: href("namespace", { namespace }) }, "Policies"),
      may.create && changeButton("Create topic", () => create(namespace || me.namespace), "primary")),
    linkForm(view, "Show", { after: "" }, namespaceInput(namespace, suggestions),
      input("Name contains", "filter", { type: "search", value: view.param("filter"), oninput })),
    list,
    scalable,
  ];
}

/** The partitions of a topic can have several. @param {string[] | undefined} owners */
function ownersOf(owners) {
  if (!owners?.length) return h("span", { class: "muted" }, owners ? "none" : "unknown");
  return [owners.slice(0, 3).map((id) => h("div", {}, id)), owners.length > 3 && `and ${owners.length - 3} more`];
}

/** @param {string} namespace */
function create(namespace) {
  ask("Create topic", "Create", [
    input("Name", "name", { required: true }),
    input("Namespace", "namespace", { required: true, value: namespace }),
    input("Partitions (0 for none)", "partitions", { type: "number", min: 0, value: 0, required: true }),
  ], async (values) => {
    const [topic, partitions] = [parseTopic(`persistent://${values.namespace}/${storedName(values.name)}`), Number(values.partitions)];
    await (partitions > 0 ? request("PUT", `${topic.path}/partitions`, partitions) : request("PUT", `${topic.path}?forward=true`));
    location.hash = href("topic", { topic: topic.name });
    return `${topic.local} is created.`;
  });
}
