// The message browser. It reads entries by their id, so it changes no subscription.

import { get, getIfAvailable, ledgersOf, partitionOf, request, server } from "../api.js";
import { MASKED_WHOLE, bytesOf, decode, indent, isDecodable, messagesOf } from "../decode.js";
import { ask, show } from "../dialog.js";
import { bytes, dateTime, instantOf, plural, shellWord } from "../format.js";
import { MASK, hasMasks, maskField } from "../mask.js";
import { badge, button, card, copyButton, empty, facts, h, href, input, link, linkForm, muted, number, row, saveFile, select, table, text } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../api.js").Topic} Topic */
/** @typedef {import("../decode.js").Metadata} Metadata */
/** Only the `payload` is not masked. @typedef {import("../decode.js").Message & {entry: Metadata, decoded: import("../decode.js").Decoded}} Shown */

/** A page ends with the entry that reaches one of these. */
const PAGE_MESSAGES = 25;
const PAGE_BYTES = 16 << 20;

/** What a page that shows the content of messages says instead, if the server forbids that. */
export const payloadsHidden = () => empty("Messages are not shown here", "This broker has consoleHidePayloads=true. Read them with a client, or with hulse admin.");

/** A message id, as a link to the message if that may be shown. @param {string} topic @param {string} id */
export const messageLink = (topic, id) => (server.hidesPayloads ? id : link(id, "topic", { topic, tab: "messages", id }));

/** @param {import("../ui.js").View} view @param {Topic} whole @param {number} partitions */
export async function messages(view, whole, partitions) {
  if (server.hidesPayloads) return payloadsHidden();
  const topic = partitions ? partitionOf(whole, view.param("partition", "0")) : whole;
  const [id, since, time, search] = [view.param("id"), view.param("since"), view.param("time"), view.param("search").toLowerCase()];
  // The form puts the zone into the link, so that its times mean the same to whoever receives it.
  const ownZone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const zone = view.param("zone", ownZone);
  const isFollowing = Boolean(view.param("follow"));
  const read = entryReader(topic);
  /** The ledger and entry of the first message from a time on. */
  const firstAt = async (/** @type {string} */ local) => {
    const { ledgerId, entryId } = await get(`${topic.path}/messageid/${instantOf(local, zone)}`);
    return [ledgerId, entryId];
  };
  const newestWanted = async () => {
    if (id) return id.split(":").map((part) => parseInt(part, 10));
    return time ? firstAt(time).then(([ledger, entry]) => [ledger, entry - 1]) : [Infinity, Infinity];
  };
  /** The entries of the page that is shown, which never change. @type {Map<string, Shown[]>} */
  let known = new Map();

  const list = await view.live(async () => {
    const ledgers = ledgersOf(await get(`${topic.path}/internalStats`));
    const [page, found, loaded] = [new Map(), /** @type {Shown[]} */ ([]), new Map(known)];
    let [older, size] = ["", 0];
    for (const [ledger, entry, oldest] of entriesBackwards(ledgers, await newestWanted(), since ? await firstAt(since) : [0, 0])) {
      const position = `${ledger}:${entry}`;
      if (found.length >= PAGE_MESSAGES || size >= PAGE_BYTES) {
        older = position;
        break;
      }
      if (!loaded.has(position)) {
        // One request, and so one audit record, covers what is missing of this ledger.
        let first = entry;
        while (first > Math.max(oldest, entry - PAGE_MESSAGES) && !loaded.has(`${ledger}:${first - 1}`)) first--;
        for (const [at, shown] of await read(ledger, first, entry, PAGE_MESSAGES - found.length)) loaded.set(at, shown);
      }
      const shown = loaded.get(position) ?? [];
      page.set(position, shown);
      found.push(...shown.toReversed());
      size += shown.reduce((sum, message) => sum + message.payload.length, 0);
    }
    known = page;
    const matching = found.filter(({ key, properties, decoded }) =>
      [key ?? "", ...Object.entries(properties).flat(), decoded.text].some((part) => part.toLowerCase().includes(search)));
    const go = (/** @type {string} */ title, /** @type {Record<string, string>} */ to) =>
      h("a", { class: "button", href: view.link({ id: "", time: "", follow: "", ...to }) }, title);
    const nothing = found.length > 0
      ? empty("No match on this page", `${plural(found.length, "message")} were searched.`)
      : empty("No messages", id || since || time ? "Nothing is stored in that range." : "Nothing is stored. Use Produce to publish a message.");
    return card(search ? `${matching.length} of ${plural(found.length, "message")}` : "Messages, newest first", table([
      text("Id", (message) => button(message.id, () => inspect(topic, message, zone))),
      text("Published", (message) => h("time", {}, dateTime(message.entry["publish-time"], zone))),
      text("Key", (message) => h("span", { class: "line" }, message.key)),
      text("Value", (message) => [remarks(message), h("code", { class: "line" }, message.decoded.text.slice(0, 300))]),
      number("Size", (message) => bytes(message.payload.length)),
    ], matching, nothing, 2000), isFollowing ? go("Pause", {}) : go("Follow", { follow: "true" }), (id || time) && go("Newest", {}), older && go("Older", { id: older }));
  }, isFollowing ? 1000 : Infinity);

  return [
    linkForm(view, "Show", { follow: "" },
      partitions > 0 && input("Partition", "partition", { type: "number", min: 0, max: partitions - 1, value: view.param("partition", "0") }),
      input("From", "since", { type: "datetime-local", step: 1, value: since }),
      input("Before", "time", { type: "datetime-local", step: 1, value: time }),
      select("Time zone", "zone", zone, { [ownZone]: ownZone, UTC: "UTC", [zone]: zone }),
      input("Or up to id", "id", { value: id, size: 10, placeholder: "ledger:entry", pattern: "\\d+:\\d+.*" }),
      input("Search this page", "search", { type: "search", size: 14, value: view.param("search") })),
    list,
  ];
}

/** Yields the ledger and the entry of each position, and the oldest entry that is wanted of that ledger.
 * @param {Json[]} ledgers @param {number[]} newest @param {number[]} oldest */
function* entriesBackwards(ledgers, [newestLedger, newestEntry], [oldestLedger, oldestEntry]) {
  for (const { ledgerId, entries } of ledgers.filter((one) => one.ledgerId <= newestLedger && one.ledgerId >= oldestLedger).reverse()) {
    const first = Math.max(0, ledgerId === oldestLedger ? oldestEntry : 0);
    const last = Math.min(entries - 1, ledgerId === newestLedger ? newestEntry : Infinity);
    for (let entry = last; entry >= first; entry--) yield [ledgerId, entry, first];
  }
}

/** The broker keeps the bytes of Kafka records in these properties. @param {string} name @param {string} value */
const maskProperty = (name, value) => (["__untranslated_value", "__original_key"].includes(name) && hasMasks() ? MASK : maskField(name, value));

/** Returns a function that reads entries by their positions, from `last` backwards until there are `limit` messages. Each
 * is decoded with the schema version that it was written with. @param {Topic} topic */
function entryReader(topic) {
  const schemas = new Map();
  /** @type {(entry: Metadata, payload: Uint8Array) => Promise<Shown[]>} */
  const unpack = async (entry, payload) => {
    const encoded = bytesOf(entry["base64-schema-version"] ?? "");
    const isPartial = entry["is-encrypted"] === "true" || Number(entry["num-chunks-from-msg"]) > 1;
    const version = encoded.length > 0 && !isPartial ? encoded.reduce((sum, byte) => sum * 256 + byte, 0) : undefined;
    if (version !== undefined && !schemas.has(version)) schemas.set(version, await getIfAvailable(`${topic.schemaPath}/${version}`));
    const schema = schemas.get(version) ?? null;
    // A chunk or a Protobuf message can look like text, and the key of a key-value schema has fields too.
    const isOpaque = hasMasks() && (isPartial || (version !== undefined && !isDecodable(schema?.type)));
    return messagesOf(entry, payload).map((message) => ({
      ...message,
      entry,
      key: message.key && (isOpaque ? MASK : maskField("__key__", message.key)),
      properties: Object.fromEntries(Object.entries(message.properties).map(([name, value]) => [name, maskProperty(name, value)])),
      decoded: isOpaque ? MASKED_WHOLE : decode(message.payload, schema),
    }));
  };
  return async (/** @type {number} */ ledger, /** @type {number} */ first, /** @type {number} */ last, /** @type {number} */ limit) => {
    /** @type {Map<string, Shown[]>} */
    const read = new Map();
    const { entries } = await get(`${topic.path}/ledger/${ledger}/entries/${last}?first=${first}&limit=${limit}&typed=true`);
    for (const { metadata, payload } of entries) read.set(metadata["message-id"], await unpack(metadata, bytesOf(payload)));
    return read;
  };
}

/** What sets a message apart from an ordinary one. @param {Shown} message */
function remarks({ entry, isNull }) {
  const chunks = Number(entry["num-chunks-from-msg"]);
  return [
    isNull && badge("null"),
    entry["is-encrypted"] === "true" && badge("encrypted"),
    entry["marker-type"] && badge("marker of the broker"),
    entry["txn-aborted"] && badge("aborted", "warn"),
    chunks > 1 && badge(`chunk ${Number(entry["chunk-id"]) + 1} of ${chunks}`),
  ];
}

/** @param {Topic} topic @param {Shown} message @param {string} zone */
function inspect(topic, { id, key, properties, payload, entry, decoded }, zone) {
  const time = (/** @type {string | undefined} */ value) => value && dateTime(value, zone);
  const [name, type] = [`message-${id.replace(/\D/g, "-")}`, { type: "application/octet-stream" }];
  const download = hasMasks()
    ? decoded !== MASKED_WHOLE && button("Download as shown", () => saveFile(`${name}.txt`, new Blob([decoded.whole], type)))
    : button("Download", () => saveFile(`${name}.bin`, new Blob([payload.slice()], type)));
  const [ledgerId, entryId] = id.match(/\d+/g) ?? [];
  const command = h("code", {}, `hulse admin --admin-url ${shellWord(location.origin)} topics get-message-by-id -l ${ledgerId} -e ${entryId} ${shellWord(topic.name)}`);
  show(`Message ${id}`, (close) => [
    row(button("Close", close), download, h("a", { class: "button", href: href("traces", { topic: topic.name, id }) }, "Trace"),
      copyButton("Copy as command", command)),
    facts({
      Key: key,
      Published: time(entry["publish-time"]),
      "Delivered at": time(entry["deliver-at-time"]),
      Producer: entry["producer-name"],
      "Replicated from": entry["replicated-from"],
      Format: `${decoded.format}, ${bytes(payload.length)}`,
      Command: command,
    }),
    table([text("Property", ([name]) => name), text("Value", ([, value]) => value)], Object.entries(properties)),
    decoded.isCut && muted("Only the beginning is shown. The download has all of it."),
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
