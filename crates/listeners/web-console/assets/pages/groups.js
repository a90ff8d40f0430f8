// The Kafka consumer groups that this broker coordinates, with their lag.

import { get } from "../api.js";
import { count } from "../format.js";
import { card, empty, heading, input, linkForm, muted, number, table, text, topicLink } from "../ui.js";

/** @param {import("../ui.js").View} view */
export async function groups(view) {
  const filter = view.param("filter");
  const list = await view.live(async () => {
    const page = await get(`kafka-groups?${new URLSearchParams({ filter })}`);
    const nothing = filter
      ? empty("No group matches", `No name of a group or of its topics contains "${filter}".`)
      : empty("No group has committed offsets here", "Kafka clients connect to the port of kafkaListeners. A group appears within 10 seconds of its first commit. Share groups are subscriptions of their topics.");
    return card("Largest lag first", [
      table([
        text("Group", (one) => one.group),
        text("Tenant", (one) => one.tenant),
        text("Topic", (one) => topicLink(one.topic)),
        number("Lag", (one) => count(one.lag)),
      ], page.groups, nothing),
      page.count > page.groups.length && muted(`${page.groups.length} of ${count(page.count)} are shown. Filter to find the others.`),
      page.count > 0 && muted("The lag counts the records after the group's commits, and is measured every 10 seconds. A group does not keep records: the topic's retention does."),
    ]);
  });
  return [
    heading("Kafka groups", [], muted(`Coordinated by ${location.host}`)),
    linkForm(view, "Show", {}, input("Group or topic contains", "filter", { type: "search", value: filter })),
    list,
  ];
}
