// Asks the server which requests the user's role may send, so that a page offers no control that would be refused.

import { get } from "./api.js";

/** Answers if the topic of the IoT demonstration exists. */
export const DEMO_TOPIC = "persistent/public/default/readings/partitions";

/**
 * @template {string} Name
 * @param {Record<Name, string>} requests Each is a method, a space and a path as `request` takes it. At most 50.
 * @returns {Promise<Record<Name, boolean>>}
 */
export async function allowed(requests) {
  const questions = Object.values(requests).map((request) => {
    const [method, path] = request.split(" ");
    return [method, path.startsWith("/") ? path : `/admin/v2/${path}`];
  });
  const answers = await get(`allowed?${new URLSearchParams(questions)}`);
  return /** @type {Record<Name, boolean>} */ (Object.fromEntries(Object.keys(requests).map((name, index) => [name, answers[index]])));
}

/** Whether the user may open the pages that are about the whole broker or cluster. @returns {Promise<Record<string, boolean>>} */
export const allowedPages = () => allowed({
  "": "GET topic-list",
  tenants: "GET tenants",
  iot: `GET ${DEMO_TOPIC}`,
  transactions: "GET /admin/v3/transactions/slowTransactions/0",
  replication: "GET topic-list",
  brokers: "GET brokers",
  bookies: "GET bookie-states",
  logs: "GET logs",
});

/** Whether the user may change what the pages about the whole cluster show. A read-only role may only look. */
export const mayOperate = async () => (await allowed({ change: "POST brokers/shutdown" })).change;

/** The request that the message browser needs. @param {import("./api.js").Topic} topic */
export const browsing = (topic) => `GET ${topic.path}/ledger/0/entries/0`;
