// A scalable topic and its segments. The page of a segment is that of an ordinary topic.

import { allowed } from "../allowed.js";
import { get, getIfAvailable, namespacePath, parseTopic, request } from "../api.js";
import { backlogFigure, withBacklogs } from "../backlog.js";
import { ask, askDestructive } from "../dialog.js";
import { ago, count, rate, storedBytes } from "../format.js";
import { policies } from "../policies.js";
import { badge, card, changeButton, changeColumn, checkbox, heading, href, link, muted, number, row, table, tabs, text, tiles, topicLink } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */

/** Lists the scalable topics of a namespace, if it has any. @param {string} namespace */
export async function scalableTopics(namespace) {
  const names = await getIfAvailable(`scalable/${namespacePath(namespace)}`);
  return names?.length > 0 && card(`Scalable topics in ${namespace}`, table([text("Topic", (name) => topicLink(name))], names));
}

/** @param {import("../ui.js").View} view */
export async function scalable(view) {
  const classic = parseTopic(view.param("topic").replace(/^topic/, "persistent"));
  const [{ namespace, local }, path] = [classic, classic.path.replace(/^persistent/, "scalable")];
  const may = await allowed({ change: `POST ${path}/split/0`, remove: `DELETE ${path}`, seePolicies: `GET ${classic.path}/retention` });
  const range = (/** @type {Json} */ { hashRange }) => [hashRange.start, hashRange.end].map((hash) => hash.toString(16).padStart(4, "0")).join("-");
  const nameOf = (/** @type {Json} */ one) => one.legacyTopicName ?? `${classic.name.replace(/^persistent/, "segment")}/${range(one)}-${one.segmentId}`;
  /** @param {string} verb @param {number[]} ids */
  const change = (verb, ...ids) => changeButton(verb, () => ask(`${verb} ${ids.map((id) => `segment ${id}`).join(" and ")}`, verb,
    [muted("New messages go to new segments. Each key stays in order.")], async () => {
      await request("POST", `${path}/${verb.toLowerCase()}/${ids.join("/")}`);
      return "The layout is changed.";
    }));
  const remove = () => askDestructive("Delete topic", local, "All segments are deleted with their messages and subscriptions.",
    [checkbox("Disconnect its producers and consumers", "force")], async (values) => {
      await request("DELETE", `${path}?force=${Boolean(values.force)}`);
      location.hash = href("topics", { namespace });
      return `${local} is deleted.`;
    });
  const segments = async () => {
    const [layout, stats] = await Promise.all([get(path), getIfAvailable(`${path}/stats`).then((found) => found && withBacklogs(classic, found))]);
    /** @type {Json[]} */
    const all = Object.values(layout.segments);
    const active = all.filter((one) => one.active).sort((one, other) => one.hashRange.start - other.hashRange.start);
    const changes = changeColumn((one) => {
      const next = active[active.indexOf(one) + 1];
      return one.active && row(change("Split", one.segmentId), next && change("Merge", one.segmentId, next.segmentId));
    });
    return [
      stats && tiles({ "In/s": rate(stats.msgRateIn), "Out/s": rate(stats.msgRateOut), Backlog: backlogFigure(stats), Stored: storedBytes(stats) }),
      card("Segments", table([
        text("Segment", (one) => topicLink(nameOf(one), `Segment ${one.segmentId}`)),
        text("Key hashes", range),
        text("State", (one) => (one.active ? badge("active") : `sealed ${ago(one.sealedAtMs)}`)),
        text("Parents", (one) => one.parentIds.join(", ")),
        number("Buckets", (one) => count(one.entryBucketSplits.length + 1)),
        ...(may.change ? changes : []),
      ], [...active, ...all.filter((one) => !one.active).reverse()])),
      stats && card("Subscriptions", table([text("Name", ([name]) => name), number("Backlog", ([, one]) => backlogFigure(one))],
        Object.entries(stats.subscriptions), muted("The topic has no subscription."))),
    ];
  };
  return [
    heading(local, [link("Topics", "topics"), link(namespace, "topics", { namespace })], may.remove && changeButton("Delete", remove, "danger")),
    tabs(view, { "": "Segments", ...(may.seePolicies && { policies: "Policies" }) }),
    await (view.param("tab") === "policies" ? policies(view, namespace, classic) : view.live(segments)),
  ];
}
