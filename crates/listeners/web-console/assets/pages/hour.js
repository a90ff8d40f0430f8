// What was published to a topic in the last hour. The server counts it in the stored log.

import { get } from "../api.js";
import { chart } from "../chart.js";
import { bytes, count, plural } from "../format.js";
import { button, columns, empty, muted, notice, row, tiles } from "../ui.js";

/** @param {import("../ui.js").View} view @param {import("../api.js").Topic} topic @param {number} partitions */
export async function lastHour(view, topic, partitions) {
  if (!topic.isPersistent) {
    return empty("No history", "A non-persistent topic stores no messages that could be counted. Activity has live charts, and Prometheus keeps history.");
  }
  // Each request searches the log, so it is repeated only on demand.
  return view.live(async () => {
    /** @type {{intervals: import("../chart.js").Sample[], complete: boolean, covered: number}} */
    const { intervals, complete, covered } = await get(`${topic.path}/lastHour`);
    if (covered === 0) return empty("Other brokers serve the partitions", "Open a partition under Activity to see its last hour.");
    const sum = (/** @type {string} */ field) => intervals.reduce((total, one) => total + one[field], 0);
    return [
      covered < partitions && notice("warn", `This covers ${covered} of ${plural(partitions, "partition")}`,
        "A broker counts the first 16 partitions, as far as it serves them. Open another under Activity to see its last hour."),
      !complete && notice("", "Deleted messages are not counted",
        `${partitions ? "A partition" : "The topic"} stores nothing from before this hour. If acknowledged messages have been deleted, more were published than the charts show. A retention policy keeps them.`),
      tiles({ "Entries published": count(sum("entries")), "Bytes published": bytes(sum("bytes")) }),
      columns(
        chart("Entries in 5 minutes", intervals, { In: "entries" }, count),
        chart("Bytes in 5 minutes", intervals, { In: "bytes" }, bytes),
      ),
      row(button("Refresh", () => dispatchEvent(new Event("changed"))),
        muted("Times are those of the producers' clocks. An entry can be a batch, and bytes are estimated from the average entry. Deliveries and backlog leave no history here.")),
    ];
  }, Infinity);
}
