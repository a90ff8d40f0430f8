// One bookie: switching it between writable and read-only, and decommissioning it.

import { get, request, segment } from "../api.js";
import { ask, askDestructive } from "../dialog.js";
import { count, plural } from "../format.js";
import { announce, badge, card, changeButton, checkbox, h, heading, href, link, muted, notice, row, tiles } from "../ui.js";

/** @type {Record<string, [string, import("../ui.js").Tone]>} */
export const BOOKIE_STATES = { running: ["running", "good"], writable: ["writable", "good"], readOnly: ["read-only", "warn"], down: ["down", "bad"] };

/** The button that switches a running bookie of a cluster to its other state. @param {string} id @param {string} state */
export function stateButton(id, state) {
  if (state !== "writable" && state !== "readOnly") return null;
  const [readOnly, wanted] = state === "writable" ? [true, "read-only"] : [false, "writable"];
  const fields = readOnly
    ? [muted("It keeps serving reads, and topics write to other bookies. It is writable again after a restart."), checkbox("Also if too few writable bookies are left", "force")]
    : [muted("New ledgers can be placed on it again.")];
  return changeButton(`Make ${wanted}`, () => ask(`Make ${id} ${wanted}`, `Make ${wanted}`, fields, async (values) => {
    await request("PUT", `bookie-states/${segment(id)}?force=${"force" in values}`, { readOnly });
    return `${id} is ${wanted}.`;
  }));
}

/** @param {import("../ui.js").View} view */
export async function bookie(view) {
  const id = view.param("id");
  const path = `bookie-decommissions/${segment(id)}`;
  /** The most ledgers that were left since the user confirmed, or 0 before that. */
  let total = 0;
  const advance = async () => {
    const { removed, ledgersLeft } = await (await request("POST", path)).json();
    total = ledgersLeft;
    if (removed) location.hash = href("bookies");
    return removed ? `${id} is decommissioned. Its disks can be wiped.` : `Auto-recovery copies ${plural(ledgersLeft, "ledger")}.`;
  };
  const start = (/** @type {number} */ left) => askDestructive("Decommission", id,
    `${left > 0 ? `Auto-recovery copies ${plural(left, "ledger")} to other bookies. When none is left, the` : "No ledger needs this bookie. The"} cluster forgets the bookie, and its id is free for one with empty disks.`,
    [], advance);

  return [heading(id, [link("Bookies", "bookies")]), await view.live(async () => {
    const [{ running, ledgersLeft, obstacles }, states] = await Promise.all([get(path), get("bookie-states")]);
    const mayGoOn = !running && obstacles.length === 0;
    if (mayGoOn && total > 0 && ledgersLeft === 0) {
      total = 0;
      announce(await advance());
    }
    total = mayGoOn && total > 0 ? Math.max(total, ledgersLeft) : 0;
    const next = () => {
      if (obstacles.length > 0) return obstacles.map((/** @type {string} */ why) => notice("bad", running ? "Do not stop this bookie yet" : "It cannot be decommissioned yet", `${why[0].toUpperCase()}${why.slice(1)}.`));
      if (running) return notice("good", "Stop the bookie to go on", "Other bookies have its entries, and enough of them are writable. Keep its disks until it is decommissioned.");
      if (total === 0) return muted(ledgersLeft > 0 ? "The bookie is down, and its ledgers can be copied to other bookies." : "The bookie is down, and no ledger needs it any more.");
      return [
        row(h("progress", { value: total - ledgersLeft, max: total, "aria-label": "Ledgers copied" }), `${plural(ledgersLeft, "ledger")} left of ${count(total)}`),
        muted("Keep its disks until this is done. Copying goes on if you leave the page; come back then to finish."),
      ];
    };
    return [
      tiles({ State: badge(...BOOKIE_STATES[states[id] ?? "down"]), "Ledgers that need it": count(ledgersLeft) }),
      card("Decommissioning", next(), stateButton(id, states[id]), mayGoOn && total === 0 && changeButton("Decommission", () => start(ledgersLeft), "danger")),
    ];
  })];
}
