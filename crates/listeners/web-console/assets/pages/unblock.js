// Unblocks a subscription by raising the limits of unacknowledged messages on its topic. No message is touched.

import { request, wholeTopic } from "../api.js";
import { ask } from "../dialog.js";
import { count } from "../format.js";
import { changeButton, input, muted } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */

/** Each limit with its topic policy, and the numbers of messages that those whom it blocks hold.
 * @type {{title: string, policy: string, held: (stats: Json) => number[]}[]} */
const LIMITS = [
  {
    title: "Unacknowledged messages per consumer",
    policy: "maxUnackedMessagesOnConsumer",
    held: (stats) => stats.consumers.flatMap((/** @type {Json} */ one) => (one.blockedConsumerOnUnackedMsgs ? [one.unackedMessages] : [])),
  },
  {
    title: "Unacknowledged messages per subscription",
    policy: "maxUnackedMessagesOnSubscription",
    held: (stats) => (stats.blockedSubscriptionOnUnackedMsgs ? [stats.unackedMessages] : []),
  },
];

/** The request that stands for the right to unblock. @param {import("../api.js").Topic} topic */
export const unblocking = (topic) => `POST ${wholeTopic(topic).path}/${LIMITS[0].policy}`;

/** The button, if anything is blocked.
 * @param {import("../api.js").Topic} topic @param {Json[]} parts The subscription's statistics on each partition. */
export function unblockButton(topic, parts) {
  const whole = wholeTopic(topic);
  // Delivery continues only when at most half of a limit is in use.
  const reached = LIMITS.map((limit) => ({ ...limit, least: 2 * Math.max(0, ...parts.flatMap(limit.held)) })).filter(({ least }) => least > 0);
  return reached.length > 0 && changeButton("Unblock", () => ask("Unblock the subscription", "Raise the limit", [
    muted(`This sets a policy of ${whole.local}, for all of its subscriptions. No message is acknowledged, skipped or delivered again.`),
    reached.map(({ title, policy, least }) =>
      input(`${title}, at least ${count(least)}`, policy, { type: "number", min: least, max: 2 ** 31 - 1, value: least, required: true })),
    muted("If the application still does not acknowledge, delivery stops again at the new limit. Remove the policy under the topic's Policies once it does."),
  ], async (values) => {
    const elsewhere = new Error(`Another broker keeps the policies of ${whole.local}. The topic's tab Policies leads to its console.`);
    for (const { policy } of reached) {
      await request("POST", `${whole.path}/${policy}`, Number(values[policy])).catch((error) => Promise.reject(error.kind === "elsewhere" ? elsewhere : error));
    }
    return "The limit is raised.";
  }), "primary");
}
