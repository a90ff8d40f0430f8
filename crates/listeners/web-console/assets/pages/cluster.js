// The brokers with their load and bundles, and the bookies.

import { mayOperate } from "../allowed.js";
import { get, getIfAvailable, namespacePath, request, segment, server } from "../api.js";
import { ask } from "../dialog.js";
import { count, dateTime, duration, plural, rate } from "../format.js";
import { badge, card, changeButton, changeColumn, empty, h, heading, href, link, muted, notice, number, row, table, text, tiles } from "../ui.js";
import { BOOKIE_STATES, stateButton } from "./bookie.js";

/** @typedef {import("../api.js").Json} Json */

/** @param {import("../ui.js").View} view */
export async function brokers(view) {
  const clusterName = server.cluster;
  const mayChange = await mayOperate();
  /** The id of the broker that serves the console. The others respond with a redirect. @type {string | undefined} */
  let own;
  const ownedBy = (/** @type {string} */ id) => getIfAvailable(`brokers/${segment(clusterName)}/${segment(id)}/ownedNamespaces`);
  return [heading("Brokers", [], muted(`Cluster ${clusterName}`)), await view.live(async () => {
    const [ids, leader, balance, report] = await Promise.all([
      get("brokers"), ...["brokers/leaderBroker", "broker-stats/load-balancer", "broker-stats/load-report"].map(getIfAvailable),
    ]);
    let owned = null;
    for (const id of own ? [own] : ids) {
      if ((owned = await ownedBy(id))) {
        own = id;
        break;
      }
    }
    /** @type {(title: string, format: (load: Json) => string) => import("../ui.js").Column} */
    const load = (title, format) => number(title, (id) => {
      const found = balance.brokers.find((/** @type {Json} */ one) => one.broker === id);
      return found ? format(found) : "–";
    });
    /** @type {(title: string, field: string, format: (value: number) => string) => import("../ui.js").Column} */
    const traffic = (title, field, format) => number(title, ({ namespace, range }) => {
      const found = report.lastStats[`${namespace}/${range}`];
      return found ? format(found[field]) : "–";
    });
    // A broker's id contains its plain HTTP port, to which a page that came over TLS must not lead.
    const address = (/** @type {string} */ id) => (id === own || location.protocol !== "http:" ? id : h("a", { href: `http://${id}/console/#/brokers` }, id));
    return [
      card("Brokers", [table([
        text("Broker", address),
        text("Role", (id) => [id === leader?.brokerId && badge("leader", "good"), " ", id === own && badge("this console")]),
        ...(balance ? [
          load("Bundles", (one) => count(one.bundles)),
          load("Topics", (one) => count(one.topics)),
          load("In/s", (one) => rate(one.msgRateIn)),
          load("Out/s", (one) => rate(one.msgRateOut)),
          load("Usage", (one) => `${count(one.resourceUsage * 100)} %`),
        ] : []),
      ], ids), !balance && ids.length > 1 && muted("The leader's console shows the load of each broker and the last moves.")]),
      balance && card("Last moves", table([
        text("Time", (move) => move.time && h("time", {}, dateTime(move.time))),
        text("Bundle", (move) => move.bundle),
        text("Action", (move) => `${move.action} from ${move.from}${move.to ? ` to ${move.to}` : ""}`),
        text("Reason", (move) => [move.explanation, move.error && ` It failed: ${move.error}`]),
      ], balance.recent.toReversed(), muted("The leader has not moved or split a bundle."))),
      card("Bundles of this broker", table([
        text("Namespace", ({ namespace }) => link(namespace, "topics", { namespace })),
        text("Hash range", ({ range }) => h("code", {}, range)),
        ...(report?.lastStats ? [traffic("Topics", "topics", count), traffic("In/s", "msgRateIn", rate), traffic("Out/s", "msgRateOut", rate)] : []),
        ...(mayChange ? changeColumn((bundle) => row(changeButton("Split", () => change(bundle, "Split")), changeButton("Unload", () => change(bundle, "Unload")))) : []),
      ], Object.keys(owned ?? {}).sort().map(parseBundle), empty("No bundles", "A broker takes a bundle when one of its topics is first used.")),
      mayChange && own && ids.length > 1 && changeButton("Drain", () => drain(`brokers/${segment(clusterName)}`, own ?? ""))),
    ];
  })];
}

/** @param {string} name */
function parseBundle(name) {
  const at = name.lastIndexOf("/");
  return { namespace: name.slice(0, at), range: name.slice(at + 1) };
}

/** @param {{namespace: string, range: string}} bundle @param {"Split" | "Unload"} verb */
function change({ namespace, range }, verb) {
  const effect = verb === "Split" ? "is split in two. This cannot be undone." : "is released, and the clients of its topics reconnect.";
  ask(`${verb} bundle`, verb, [muted(`${namespace}/${range} ${effect}`)], async () => {
    await request("PUT", `namespaces/${namespacePath(namespace)}/${segment(range)}/${verb.toLowerCase()}`);
    return `The bundle is ${verb === "Split" ? "split" : "unloaded"}.`;
  });
}

/** @param {string} cluster The path of its brokers. @param {string} id */
function drain(cluster, id) {
  const [path, progress] = [`${cluster}/${segment(id)}`, h("div", { class: "row" })];
  let total = 1;
  const showProgress = async () => {
    // The bundle of the broker's health check stays.
    const left = Object.keys(await get(`${path}/ownedNamespaces`)).filter((bundle) => !bundle.startsWith(`pulsar/${id}/`)).length;
    total = Math.max(total, left);
    progress.replaceChildren(h("progress", { value: total - left, max: total, "aria-label": "Bundles moved" }), `${plural(left, "bundle")} left`);
  };
  const update = () => showProgress().catch(() => progress.replaceChildren());
  update();
  ask(`Drain ${id}`, "Drain", [
    muted("Each bundle is handed over to another broker, and its clients pause for a moment."),
    muted("The broker stays in the cluster, so the load balancer will give it bundles again unless you stop it."),
    progress,
  ], async () => {
    const timer = setInterval(update, 500);
    const response = await request("POST", `${path}/drain`).finally(() => clearInterval(timer));
    const { bundlesLeft } = await response.json();
    if (bundlesLeft.length === 0) return `${id} is drained.`;
    update();
    throw new Error(`This broker still has ${plural(bundlesLeft.length, "bundle")}, such as ${bundlesLeft[0]}. Try again, and check the isolation policies and the log.`);
  });
}

/** @param {import("../ui.js").View} view */
export async function bookies(view) {
  const mayChange = await mayOperate();
  return [heading("Bookies"), await view.live(async () => {
    const [states, groups, figures] = await Promise.all([get("bookie-states"), get("bookies/racks-info"), get("bookie-figures")]);
    const placed = new Map(Object.entries(groups).flatMap(([group, members]) => Object.entries(members).map(([id, info]) => [id, { ...info, group }])));
    const [measured, lacking] = [new Map(Object.entries(figures.bookies)), figures.underReplicatedLedgers];
    const having = (/** @type {string[]} */ ...wanted) => count(Object.values(states).filter((state) => wanted.includes(state)).length);
    /** @type {(title: string, field: string, format: (value: number) => import("../ui.js").Child) => import("../ui.js").Column} */
    const figure = (title, field, format) => number(title, (id) => {
      const value = measured.get(id)?.[field];
      return typeof value === "number" ? format(value) : "–";
    });
    const isInCluster = (/** @type {string} */ id) => Object.hasOwn(states, id) && states[id] !== "running";
    const unanswered = [...measured].filter(([, one]) => one.error).slice(0, 5);
    return [
      lacking > 0 && notice("warn", `${plural(lacking, "ledger")} with too few copies`,
        "Auto-recovery copies their entries to other bookies. If the number does not fall, check that it runs and that a spare bookie is writable."),
      tiles({ Writable: having("running", "writable"), "Read-only": having("readOnly"), Down: having("down"), "Under-replicated ledgers": count(lacking) }),
      card("Bookies", [table([
        text("Bookie", (id) => (mayChange && isInCluster(id) ? link(id, "bookie", { id }) : id)),
        text("State", (id) => (Object.hasOwn(states, id) ? badge(...BOOKIE_STATES[states[id]]) : badge("never joined", "warn"))),
        text("Rack", (id) => placed.get(id)?.rack ?? "–"),
        text("Group", (id) => placed.get(id)?.group ?? "–"),
        figure("Disk used", "diskUsagePercent", (percent) =>
          row(h("meter", { value: percent, max: 100, low: 75, high: 90, optimum: 0, "aria-hidden": "true" }), `${count(percent)} %`)),
        figure("Full in", "diskSecondsLeft", duration),
        figure("Journal fsync p99", "journalSyncP99Ms", (ms) => (ms > 0 ? `${ms.toFixed(ms < 10 ? 2 : 0)} ms` : "idle")),
        ...(mayChange && Object.keys(states).some(isInCluster) ? changeColumn((id) => isInCluster(id) &&
          row(stateButton(id, states[id]), changeButton("Decommission…", () => (location.hash = href("bookie", { id }))))) : []),
      ], [...new Set([...Object.keys(states), ...placed.keys()])].sort(), empty("No bookie is registered", "Bookies store the messages of a cluster.", "hulse bookie")),
      unanswered.map(([id, { error }]) => muted(`${id} gave no figures: ${error}`))]),
      figures.metadataStore && card("Metadata store", tiles({
        "Quota used": `${count(figures.metadataStore.usagePercent)} %`,
        "Full in": figures.metadataStore.secondsLeft === null ? "–" : duration(figures.metadataStore.secondsLeft),
      })),
    ];
  })];
}
