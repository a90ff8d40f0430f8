// The functions of a namespace, with the state and the last error of their instances.

import { get, getIfAvailable, namespacePath, request, segment, someNamespaces } from "../api.js";
import { ask } from "../dialog.js";
import { count, plural } from "../format.js";
import { badge, button, card, empty, h, heading, input, linkForm, muted, namespaceInput, notice, number, reasonOf, table, text } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */

const PAGE = 20;

/** @param {import("../ui.js").View} view */
export async function functions(view) {
  const namespace = view.param("namespace", "public/default");
  const root = `/admin/v3/functions/${namespacePath(namespace)}`;
  const list = await view.live(async () => {
    /** @type {string[]} */
    const names = (await get(root)).filter((/** @type {string} */ name) => name.includes(view.param("filter"))).sort();
    if (names.length === 0) {
      return card("Functions", empty("No functions here", "A function runs your code on every message of a topic.",
        "hulse admin functions create --py shout.py --classname shout --inputs words --output loud"));
    }
    const cards = await Promise.all(names.slice(0, PAGE).map((name) => functionCard(`${root}/${segment(name)}`, name)));
    return [cards, names.length > PAGE && muted(`${PAGE} of ${plural(names.length, "function")} are shown. Filter to find the others.`)];
  }).catch((error) => {
    if (error.kind === "unauthenticated" || error.kind === "unreachable") throw error;
    return notice("warn", "The functions cannot be listed", reasonOf(error));
  });
  const filter = input("Name contains", "filter", { type: "search", value: view.param("filter") });
  return [heading("Functions"), linkForm(view, "Show", {}, namespaceInput(namespace, await someNamespaces()), filter), list];
}

/** @param {string} path @param {string} name */
async function functionCard(path, name) {
  const [config, status] = await Promise.all([getIfAvailable(path), getIfAvailable(`${path}/status`)]);
  if (!config || !status) return card(name, muted("Its status is not available."));
  const action = (/** @type {string} */ verb) => button(verb, () => ask(`${verb} ${name}`, verb, [muted("This applies to all of its instances.")], async () => {
    await request("POST", `${path}/${verb.toLowerCase()}`);
    return `${verb} of ${name} is done.`;
  }));
  const inputs = Object.keys(config.inputSpecs ?? {}).join(", ") || config.inputs?.join(", ");
  const lastError = (/** @type {Json} */ one) => one.error || (one.latestUserExceptions?.at(-1) ?? one.latestSystemExceptions?.at(-1))?.exceptionString;
  return card(name, [
    muted(`Reads ${inputs}`, config.output && ` and writes ${config.output}`),
    table([
      text("Instance", (one) => one.instanceId),
      text("State", (one) => (one.status.running ? badge("running", "good") : badge("not running", "warn"))),
      text("Worker", (one) => one.status.workerId),
      number("Processed", (one) => count(one.status.numSuccessfullyProcessed)),
      number("Errors", (one) => count(one.status.numUserExceptions + one.status.numSystemExceptions)),
      number("Restarts", (one) => count(one.status.numRestarts)),
      text("Last error", (one) => (lastError(one.status) ? h("pre", {}, lastError(one.status).slice(-600)) : "–")),
    ], status.instances),
  ], status.numRunning < status.numInstances && action("Start"), action("Restart"), action("Stop"));
}
