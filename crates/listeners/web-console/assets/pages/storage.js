// The ledgers of a topic, and the work on them: compaction, offloading and termination.

import { allowed } from "../allowed.js";
import { get, getIfAvailable, ledgersOf, request } from "../api.js";
import { ask, askDestructive } from "../dialog.js";
import { bytes, count, plural } from "../format.js";
import { badge, card, changeButton, columns, muted, number, row, table, text, tiles } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../api.js").Topic} Topic */

/** @type {Record<string, [string, import("../ui.js").Tone]>} */
const STATES = { NOT_RUN: ["not run since loading", ""], RUNNING: ["running", "warn"], SUCCESS: ["done", "good"], ERROR: ["failed", "bad"] };

/** @param {import("../ui.js").View} view @param {Topic} topic */
export async function storage(view, topic) {
  const may = await allowed({ compaction: `PUT ${topic.path}/compaction`, offload: `PUT ${topic.path}/offload`, terminate: `POST ${topic.path}/terminate` });
  return view.live(async () => {
    const status = (/** @type {"compaction" | "offload"} */ work) => may[work] && getIfAvailable(`${topic.path}/${work}`);
    const [internal, compaction, offloading] = await Promise.all([get(`${topic.path}/internalStats`), status("compaction"), status("offload")]);
    const [ledgers, compacted] = [ledgersOf(internal), internal.compactedLedger];
    // Only a closed ledger is listed with entries. A topic without a producer may have no open one.
    const isLastClosed = internal.ledgers.at(-1)?.entries > 0;
    const closed = (isLastClosed ? ledgers : ledgers.slice(0, -1)).filter((ledger) => !ledger.offloaded);
    const firstKept = isLastClosed ? { ledgerId: ledgers.at(-1).ledgerId + 1 } : ledgers.at(-1);
    return [
      tiles({ Entries: count(internal.numberOfEntries), Size: bytes(internal.totalSize), "Last entry": internal.lastConfirmedEntry }),
      (may.compaction || may.offload) && columns(
        compaction && card("Compaction", [
          stateOf(compaction),
          muted(compacted?.ledgerId >= 0 ? `The compacted view has ${plural(compacted.entries, "entry")}.` : "Builds a view with the newest message of each key."),
        ], compaction.status !== "RUNNING" && changeButton("Compact", () => compact(topic))),
        offloading && card("Tiered storage", [
          stateOf(offloading),
          muted(offloading.progress
            ? `${bytes(offloading.progress.bytesDone)} of ${bytes(offloading.progress.bytes)} are copied.`
            : closed.length > 0 ? `${plural(closed.length, "closed ledger")} can be offloaded.` : "No closed ledger is left to offload."),
        ], offloading.status !== "RUNNING" && closed.length > 0 && changeButton("Offload", () => offload(topic, closed, firstKept))),
      ),
      card("Ledgers", table([
        text("Ledger", (ledger) => ledger.ledgerId),
        text("Stored on", (ledger) => (ledger.offloaded ? "Tiered storage" : "Bookies")),
        number("Entries", (ledger) => count(ledger.entries)),
        number("Size", (ledger) => bytes(ledger.size)),
      ], ledgers.toReversed(), muted("The topic has no ledger.")),
      internal.state === "Terminated" ? badge("terminated", "warn") : may.terminate && changeButton("Terminate", () => terminate(topic), "danger")),
    ];
  }, 2000);
}

/** @param {Json} work */
const stateOf = ({ status, lastError }) => [row(badge(...STATES[status])), Boolean(lastError) && muted(lastError)];

/** @param {Topic} topic */
function compact(topic) {
  ask(`Compact ${topic.local}`, "Compact", [muted("Consumers with readCompacted then get only the newest message of each key. Others still get all.")], async () => {
    await request("PUT", `${topic.path}/compaction`);
    return "The compaction is started.";
  });
}

/** @param {Topic} topic @param {Json[]} closed @param {Json} firstKept */
function offload(topic, closed, firstKept) {
  const size = bytes(closed.reduce((sum, ledger) => sum + ledger.size, 0));
  ask(`Offload ${topic.local}`, "Offload", [muted(`This copies ${plural(closed.length, "ledger")} with ${size} to tiered storage. The messages stay readable.`)], async () => {
    await request("PUT", `${topic.path}/offload`, { ledgerId: firstKept.ledgerId, entryId: 0, partitionIndex: -1 });
    return "The offloading is started.";
  });
}

/** @param {Topic} topic */
function terminate(topic) {
  askDestructive("Terminate topic", topic.local, "Nothing can be published to it any more. Consumers still get the stored messages.", [], async () => {
    await request("POST", `${topic.path}/terminate`);
    return `${topic.local} is terminated.`;
  });
}
