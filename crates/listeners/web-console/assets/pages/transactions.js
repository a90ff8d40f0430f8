// The open transactions of the cluster.

import { get, request } from "../api.js";
import { ask } from "../dialog.js";
import { duration } from "../format.js";
import { kafkaList, transactionColumns } from "../kafka.js";
import { badge, card, changeButton, changeColumn, empty, h, heading, input, link, linkForm, listTable, muted, number, table, text, topicLink, unanswered } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */

const ROOT = "/admin/v3/transactions";

/** @param {import("../ui.js").View} view */
export async function transactions(view) {
  if (String((await get("brokers/configuration/runtime")).transactionCoordinatorEnabled) === "false") {
    return [heading("Transactions"), empty("Transactions are off", "They need transactionCoordinatorEnabled=true.")];
  }
  // The server describes every transaction that it lists, so the many short ones are left out by default.
  const seconds = view.param("older", "5");
  const list = await view.live(async () => {
    /** @type {Json[]} */
    const open = Object.values(await get(`${ROOT}/slowTransactions/${Math.round(Number(seconds) * 1000)}`));
    const lines = (/** @type {Node[]} */ links) => (links.length > 0 ? links.map((one) => h("div", {}, one)) : "–");
    const kafka = await kafkaList("transactions", {});
    const items = kafka.items.filter(({ startedAt }) => Number(seconds) === 0 || Date.now() - startedAt >= Number(seconds) * 1000);
    const ofKafka = items.length === 0 ? unanswered(kafka.unanswered) : card("Open Kafka transactions, oldest first", [
      listTable(transactionColumns, { ...kafka, items }),
      muted("One is aborted when it times out, or when a producer starts with its transactional id."),
    ]);
    if (items.length > 0 && open.length === 0) return ofKafka;
    return [ofKafka, card("Open transactions, oldest first", table([
      text("Id", (one) => h("code", {}, one.txnId)),
      text("State", (one) => badge(one.status.toLowerCase())),
      text("Role", (one) => one.owner || "–"),
      text("Publishes to", (one) => lines(Object.keys(one.producedPartitions).map((topic) => topicLink(topic)))),
      text("Acknowledges on", (one) => lines(Object.entries(one.ackedPartitions).flatMap(([topic, names]) =>
        Object.keys(names).map((name) => link(name, "subscription", { topic, name }))))),
      number("Age", (one) => duration((Date.now() - one.openTimestamp) / 1000)),
      number("Times out in", (one) => duration((one.openTimestamp + one.timeoutAt - Date.now()) / 1000)),
      ...changeColumn((one) => one.status === "OPEN" && changeButton("Abort", () => abort(one.txnId), "danger")),
    ], open.sort((a, b) => a.openTimestamp - b.openTimestamp),
    empty(`No transaction is open for ${seconds} s or longer`, "An open transaction holds back all later messages of the topics that it publishes to.")))];
  });
  return [
    heading("Transactions"),
    linkForm(view, "Show", {}, input("Open for at least, in seconds", "older", { type: "number", min: 0, value: seconds, required: true })),
    list,
  ];
}

/** @param {string} id As `(coordinator,sequence)`. */
function abort(id) {
  ask(`Abort transaction ${id}`, "Abort", [muted("Its messages are never delivered, its acknowledgements are undone, and its commit fails. This cannot be undone.")], async () => {
    await request("POST", `${ROOT}/abortTransaction/${id.match(/\d+/g)?.join("/")}`);
    return `Transaction ${id} is aborted.`;
  });
}
