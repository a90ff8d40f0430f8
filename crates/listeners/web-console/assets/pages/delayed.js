// The messages that a subscription will get later.

import { get, request, subscriptionPath } from "../api.js";
import { ask } from "../dialog.js";
import { dateTime, duration } from "../format.js";
import { button, card, changeButton, changeColumn, empty, h, muted, number, table, text } from "../ui.js";
import { messageLink } from "./messages.js";

/** @param {import("../ui.js").View} view @param {import("../api.js").Topic} topic @param {string} name */
export function delayed(view, topic, name) {
  const [path, from] = [`${subscriptionPath(topic, name)}/delayedMessages`, view.param("from")];
  /** @param {string} id */
  const cancel = (id) => ask(`Cancel message ${id}`, "Cancel message",
    [muted(`It will never be delivered to ${name}. Other subscriptions still get it. This cannot be undone.`)], async () => {
      await request("DELETE", `${path}/${id}`);
      return `Message ${id} is cancelled.`;
    });
  const go = (/** @type {string} */ title, /** @type {string} */ to) => h("a", { class: "button", href: view.link({ from: to }) }, title);
  // One request reads up to 10 000 entries, so it is repeated only on demand.
  return view.live(async () => {
    const page = await get(`${path}?${new URLSearchParams({ limit: "50", ...(from && { from }) })}`);
    const nothing = page.next
      ? empty("None in this part of the backlog", "Go to the next page to search on.")
      : empty(from ? "No further delayed messages" : "No delayed messages", "A message that is sent with deliverAt or deliverAfter is listed here until it is due.");
    return card("Delayed messages, in the order of the topic", table([
      text("Message", ({ messageId }) => messageLink(topic.name, messageId)),
      text("Due at", (one) => h("time", {}, dateTime(one.deliverAtTime))),
      number("Due in", (one) => duration((one.deliverAtTime - Date.now()) / 1000)),
      ...changeColumn(({ messageId }) => changeButton("Cancel", () => cancel(messageId), "danger")),
    ], page.messages, nothing),
    from && go("First page", ""), page.next && go("Next page", page.next), button("Refresh", () => dispatchEvent(new Event("changed"))));
  }, Infinity);
}
