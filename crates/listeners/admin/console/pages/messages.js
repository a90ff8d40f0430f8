// The message browser. It reads entries by their id, so it changes no subscription.

import { get, getIfAvailable, ledgersOf, partitionOf, request } from "../api.js";
import { decode, header, indent, messagesOf } from "../decode.js";
import { ask, show } from "../dialog.js";
import { bytes, dateTime, plural, shellWord } from "../format.js";
import { badge, button, card, copyButton, empty, facts, h, href, input, linkForm, muted, number, row, saveFile, table, text } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../api.js").Topic} Topic */
/** @typedef {import("../decode.js").Message & {headers: Headers, decoded: import("../decode.js").Decoded}} Shown */

/** A page ends with the entry that reaches one of these. */
const PAGE_MESSAGES = 25;
const PAGE_BYTES = 16 << 20;

/** @param {import("../ui.js").View} view @param {Topic} whole @param {number} partitions */
export async function messages(view, whole, partitions) {
  const topic = partitions ? partitionOf(whole, view.param("partition", "0")) : whole;
  const [id, time, search] = [view.param("id"), view.param("time"), view.param("search").toLowerCase()];
  const isFollowing = Boolean(view.param("follow"));
  const read = entryReader(topic);
  /** The entries of the page that is shown, which never change. @type {Map<string, Shown[]>} */
  let known = new Map();

  const list = await view.live(async () => {
    const ledgers = ledgersOf(await get(`${topic.path}/internalStats`));
    const [page, found] = [new Map(), /** @type {Shown[]} */ ([])];
    let [older, size] = ["", 0];
    for (const position of positionsBackwards(ledgers, await newestWanted(topic, id, time))) {
      if (found.length >= PAGE_MESSAGES || size >= PAGE_BYTES) {
        older = position;
        break;
      }
      const entry = known.get(position) ?? (await read(position));
      page.set(position, entry);
      found.push(...entry.toReversed());
      size += entry.reduce((sum, message) => sum + message.payload.length, 0);
    }
    known = page;
    const matching = found.filter(({ key, properties, decoded }) =>
      [key ?? "", ...Object.entries(properties).flat(), decoded.text].some((part) => part.toLowerCase().includes(search)));
    const go = (/** @type {string} */ title, /** @type {Record<string, string>} */ to) =>
      h("a", { class: "button", href: view.link({ id: "", time: "", follow: "", ...to }) }, title);
    const nothing = found.length > 0
      ? empty("No match on this page", `${plural(found.length, "message")} were searched.`)
      : empty("No messages", id || time ? "Nothing is stored at or before that point." : "Nothing is stored. Use Produce to publish a message.");
    return card(search ? `${matching.length} of ${plural(found.length, "message")}` : "Messages, newest first", table([
      text("Id", (message) => button(message.id, () => inspect(topic, message))),
      text("Published", (message) => h("time", {}, dateTime(header(message.headers, "publish-time") ?? 0))),
      text("Key", (message) => h("span", { class: "line" }, message.key)),
      text("Value", (message) => [remarks(message), h("code", { class: "line" }, message.decoded.text.slice(0, 300))]),
      number("Size", (message) => bytes(message.payload.length)),
    ], matching, nothing, 2000), isFollowing ? go("Pause", {}) : go("Follow", { follow: "true" }), (id || time) && go("Newest", {}), older && go("Older", { id: older }));
  }, isFollowing ? 1000 : Infinity);

  return [
    linkForm(view, "Show", { follow: "" },
      partitions > 0 && input("Partition", "partition", { type: "number", min: 0, max: partitions - 1, value: view.param("partition", "0") }),
      input("Up to id", "id", { value: id, placeholder: "ledger:entry", pattern: "\\d+:\\d+.*" }),
      input("Or before", "time", { type: "datetime-local", step: 1, value: time }),
      input("Search this page", "search", { type: "search", value: view.param("search") })),
    list,
  ];
}

/** The ledger and entry at which the page begins. @param {Topic} topic @param {string} id @param {string} time */
async function newestWanted(topic, id, time) {
  if (id) return id.split(":").map((part) => parseInt(part, 10));
  if (!time) return [Infinity, Infinity];
  const next = await get(`${topic.path}/messageid/${new Date(time).getTime()}`);
  return [next.ledgerId, next.entryId - 1];
}

/** @param {Json[]} ledgers @param {number[]} newest */
function* positionsBackwards(ledgers, [newestLedger, newestEntry]) {
  for (const { ledgerId, entries } of ledgers.filter((ledger) => ledger.ledgerId <= newestLedger).reverse()) {
    const last = Math.min(entries - 1, ledgerId === newestLedger ? newestEntry : Infinity);
    for (let entry = last; entry >= 0; entry--) yield `${ledgerId}:${entry}`;
  }
}

/** Returns a function that reads an entry and decodes it with the schema version that it was written with. @param {Topic} topic */
function entryReader(topic) {
  const schemas = new Map();
  return async (/** @type {string} */ position) => {
    const response = await request("GET", `${topic.path}/ledger/${position.replace(":", "/entry/")}`);
    const { headers } = response;
    const payload = new Uint8Array(await response.arrayBuffer());
    const encoded = atob(header(headers, "base64-schema-version") ?? "");
    const isPartial = header(headers, "is-encrypted") === "true" || Number(header(headers, "num-chunks-from-msg")) > 1;
    const version = encoded && !isPartial ? [...encoded].reduce((sum, byte) => sum * 256 + byte.charCodeAt(0), 0) : undefined;
    if (version !== undefined && !schemas.has(version)) schemas.set(version, await getIfAvailable(`${topic.schemaPath}/${version}`));
    return messagesOf(headers, payload).map((message) => ({ ...message, headers, decoded: decode(message.payload, schemas.get(version) ?? null) }));
  };
}

/** What sets a message apart from an ordinary one. @param {Shown} message */
function remarks({ headers, isNull }) {
  const chunks = Number(header(headers, "num-chunks-from-msg"));
  return [
    isNull && badge("null"),
    header(headers, "is-encrypted") === "true" && badge("encrypted"),
    header(headers, "marker-type") && badge("marker of the broker"),
    header(headers, "txn-aborted") && badge("aborted", "warn"),
    chunks > 1 && badge(`chunk ${Number(header(headers, "chunk-id")) + 1} of ${chunks}`),
  ];
}

/** @param {Topic} topic @param {Shown} message */
function inspect(topic, { id, key, properties, payload, headers, decoded }) {
  const time = (/** @type {string} */ name) => {
    const value = header(headers, name);
    return value && dateTime(value);
  };
  const download = () => saveFile(`message-${id.replace(/\D/g, "-")}.bin`, new Blob([payload.slice()], { type: "application/octet-stream" }));
  const [ledger, entry] = id.match(/\d+/g) ?? [];
  const command = h("code", {}, `hulse admin --admin-url ${shellWord(location.origin)} topics get-message-by-id -l ${ledger} -e ${entry} ${shellWord(topic.name)}`);
  show(`Message ${id}`, (close) => [
    row(button("Close", close), button("Download", download), h("a", { class: "button", href: href("traces", { topic: topic.name, id }) }, "Trace"),
      copyButton("Copy as command", command)),
    facts({
      Key: key,
      Published: time("publish-time"),
      "Delivered at": time("deliver-at-time"),
      Producer: header(headers, "producer-name"),
      "Replicated from": header(headers, "replicated-from"),
      Format: `${decoded.format}, ${bytes(payload.length)}`,
      Command: command,
    }),
    table([text("Property", ([name]) => name), text("Value", ([, value]) => value)], Object.entries(properties)),
    decoded.isCut && muted("Only the beginning is shown. The download has every byte."),
    h("pre", {}, indent(decoded.text)),
  ]);
}

/** @param {Topic} topic */
export function produce(topic) {
  const area = (/** @type {string} */ label, /** @type {string} */ name, /** @type {number} */ rows) =>
    h("label", {}, label, h("textarea", { name, rows, spellcheck: "false" }));
  ask(`Produce to ${topic.local}`, "Send", [
    area("Value", "payload", 6),
    input("Key", "key"),
    area("Properties, one name=value per line", "properties", 2),
    muted("The value is encoded with the topic's newest schema, if it has one. For Avro, write Avro's JSON encoding."),
  ], async ({ payload, key, properties }) => {
    const pairs = properties.split(/\r?\n/).filter((line) => line.trim()).map((line) => {
      const at = line.indexOf("=");
      if (at < 1) throw new Error(`The property "${line}" is not of the form name=value.`);
      return [line.slice(0, at), line.slice(at + 1)];
    });
    const schema = await get(topic.schemaPath).catch((error) => (error.kind === "missing" ? null : Promise.reject(error)));
    // Without a schema in the request, the server would register STRING on the topic.
    const encoding = schema ? { schemaVersion: schema.version } : { valueSchema: JSON.stringify({ type: "BYTES" }) };
    const message = { payload, key: key || undefined, properties: Object.fromEntries(pairs) };
    const path = `/topics/${topic.path.replace(/-partition-(\d+)$/, "/partitions/$1")}`;
    const response = await request("POST", path, { ...encoding, producerName: "console", messages: [message] });
    const [result] = (await response.json()).messagePublishResults;
    if (result.errorCode) throw new Error(result.errorMsg);
    return `Stored as ${result.messageId}.`;
  });
}
