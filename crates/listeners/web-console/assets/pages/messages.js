// The message browser. It reads entries by their id, so it changes no subscription.

import { get, getIfAvailable, partitionOf, server } from "../api.js";
import { MASKED_WHOLE, bytesOf, decode, indent, isDecodable, messagesOf } from "../decode.js";
import { show } from "../dialog.js";
import { bytes, dateTime, instantOf, plural, shellWord } from "../format.js";
import { MASK, hasMasks, maskField } from "../mask.js";
import { announce, badge, button, card, changeButton, copyButton, empty, facts, h, href, input, link, linkForm, muted, notice, number, reasonOf, row, saveFile, select, table, text, unanswered } from "../ui.js";
import { deleteKey, recordAt } from "./produce.js";

/** @typedef {import("../api.js").Topic} Topic */
/** @typedef {import("../decode.js").Metadata} Metadata */
/** Only the `payload` is not masked. @typedef {import("../decode.js").Message & {topic: Topic, offset?: number, entry: Metadata, decoded: import("../decode.js").Decoded}} Shown */

/** A page ends with the entry that reaches one of these. */
const PAGE_MESSAGES = 25;
const PAGE_BYTES = 16 << 20;

/** The server merges no more partitions than this. */
const MAX_MERGED = 256;

/** What a page that shows the content of messages says instead, if the server forbids that. */
export const payloadsHidden = () => empty("Messages are not shown here", "This broker has consoleHidePayloads=true. Read them with a client, or with hulse admin.");

/** A message id or an offset, as a link to the message if that may be shown. @param {string} topic @param {string} id */
export const messageLink = (topic, id) => (server.hidesPayloads ? id : link(id, "topic", { topic, tab: "messages", id }));

/** @param {import("../ui.js").View} view @param {Topic} whole @param {number} partitions @param {boolean} mayProduce */
export async function messages(view, whole, partitions, mayProduce) {
  if (server.hidesPayloads) return payloadsHidden();
  const chosen = view.param("partition", partitions > MAX_MERGED ? "0" : "");
  const [topic, isMerged] = [partitions && chosen ? partitionOf(whole, chosen) : whole, partitions > 0 && !chosen];
  const [id, since, time, search] = [view.param("id"), view.param("since"), view.param("time"), view.param("search").toLowerCase()];
  // The form puts the zone into the link, so that its times mean the same to whoever receives it.
  const ownZone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const zone = view.param("zone", ownZone);
  const isOldestFirst = view.param("order") === "oldest";
  const isFollowing = Boolean(view.param("follow")) && !isOldestFirst;
  const offset = /^\d+$/.test(id) ? Number(id) : undefined;
  const instant = (/** @type {string} */ local) => local && String(instantOf(local, zone));
  const [position, ledger, entry] = /^(\d+):(\d+)/.exec(id) ?? [];
  const start = isOldestFirst ? view.param("newer", position && `${ledger}:${Number(entry) - 1}`) : view.param("older", position);
  const readPage = pageReader(topic, isMerged, { ...(isOldestFirst ? { order: "oldest", after: start } : { upTo: start }), offset: String(offset ?? ""), since: instant(since), before: instant(time) });
  let mustOpen = Boolean(view.param("open"));

  const list = isMerged && id ? empty("Choose a partition", "Each partition has its own offsets and ids.") : await view.live(async () => {
    const { all, further, failures, kafka } = await readPage();
    // The offset itself can be a transaction's marker, or be gone.
    const wanted = offset === undefined ? undefined : all.find((one) => one.offset === offset && !one.entry["marker-type"]);
    const found = wanted ? all.slice(all.indexOf(wanted)) : all;
    if (wanted && mustOpen && !view.signal.aborted) inspect(wanted, zone, mayProduce);
    mustOpen = false;
    const byOffset = kafka || offset !== undefined;
    const matching = found.filter(({ key, properties, decoded }) =>
      [key ?? "", ...Object.entries(properties).flat(), decoded.text].some((part) => part.toLowerCase().includes(search)));
    const go = (/** @type {string} */ title, /** @type {Record<string, string>} */ to) =>
      h("a", { class: "button", href: view.link({ id: "", older: "", newer: "", open: "", [isOldestFirst ? "since" : "time"]: "", follow: "", ...to }) }, title);
    const nothing = found.length > 0
      ? empty("No match on this page", `${plural(found.length, "message")} were searched.`)
      : empty("No messages", id || since || time ? "Nothing is stored in that range." : "Nothing is stored. Use Produce to publish a message.");
    const instead = offset !== undefined && !wanted && (await nextRecord(view, topic, offset));
    const moves = isOldestFirst
      ? [go("Newest", { order: "", time: "" }), (id || start || since) && go("Oldest", {}), further && go("Newer", { newer: further })]
      : [isFollowing ? go("Pause", {}) : go("Follow", { follow: "true" }), (id || start || time) && go("Newest", {}), go("Oldest", { order: "oldest", since: "" }), further && go("Older", { older: further })];
    return [unanswered(failures), instead, card(search ? `${matching.length} of ${plural(found.length, "message")}` : `Messages, ${isOldestFirst ? "oldest" : "newest"} first`, table([
      ...(partitions > 0 ? [text("Partition", (message) => partitionIndex(message.topic))] : []),
      text(byOffset ? "Offset" : "Id", (message) => button(String((byOffset ? message.offset : null) ?? message.id), () => inspect(message, zone, mayProduce))),
      text("Published", (message) => h("time", {}, dateTime(message.entry["publish-time"], zone))),
      text("Key", (message) => h("span", { class: "line" }, message.key)),
      text("Value", (message) => [remarks(message), h("code", { class: "line" }, message.decoded.text.slice(0, 300))]),
      number("Size", (message) => bytes(message.payload.length)),
    ], matching, nothing, 2000), moves)];
  }, isFollowing ? 1000 : Infinity);

  return [
    linkForm(view, "Show", { follow: "", older: "", newer: "", open: "" },
      partitions > 0 && input("Partition", "partition", { type: "number", min: 0, max: partitions - 1, value: chosen, placeholder: "all" }),
      input("From", "since", { type: "datetime-local", step: 1, value: since }),
      input("Before", "time", { type: "datetime-local", step: 1, value: time }),
      select("Time zone", "zone", zone, { [ownZone]: ownZone, UTC: "UTC", [zone]: zone }),
      input(`${isOldestFirst ? "From" : "Up to"} offset or id`, "id", { value: id, size: 10, placeholder: "42 or 7:15", pattern: "\\d+(:\\d+.*)?" }),
      input("Search this page", "search", { type: "search", size: 14, value: view.param("search") })),
    list,
  ];
}

/** @param {Topic} topic */
const partitionIndex = (topic) => /-partition-(\d+)$/.exec(topic.name)?.[1];

/** Says which record a consumer gets at an offset that no record has.
 * @param {import("../ui.js").View} view @param {Topic} topic @param {number} offset */
async function nextRecord(view, topic, offset) {
  const [next] = (await get(`${topic.path}/search?from=${offset}&limit=1`)).messages;
  return notice("warn", `No record has the offset ${offset}`, next ? h("a", { href: view.link({ id: String(next.offset) }) }, `The next is at ${next.offset}.`) : "No later one was found.");
}

/** Returns a function that reads the first page within `bounds`. It fetches only the entries that its last page lacked.
 * @param {Topic} topic @param {boolean} isMerged @param {Record<string, string>} bounds */
function pageReader(topic, isMerged, bounds) {
  const read = entryReader(topic);
  const isOldestFirst = bounds.order === "oldest";
  let last = { newest: "", further: "", entries: /** @type {Map<string, Shown[]>} */ (new Map()), all: /** @type {Shown[]} */ ([]) };
  return async () => {
    /** @type {{ids: {part: number, id: string, previous: string}[] | null, newest: string, kafka: boolean, unanswered: Record<string, string>}} */
    const { ids, newest, kafka, unanswered: failures } = await get(`${topic.path}/entryIds?${new URLSearchParams({ ...bounds, limit: String(PAGE_MESSAGES), unless: isOldestFirst ? "" : last.newest })}`);
    if (!ids) return { ...last, kafka, failures };
    const [entries, all, loaded, next] = [new Map(), /** @type {Shown[]} */ ([]), new Map(last.entries), newest.split(",")];
    // A partition that has been read to its end can still grow, so its place is the last entry that was shown.
    const after = next.map((_, part) => bounds.after?.split(",")[part] || "-");
    for (const { part, id, previous } of ids) {
      if (all.length >= PAGE_MESSAGES || all.reduce((sum, message) => sum + message.payload.length, 0) >= PAGE_BYTES) break;
      const load = async (/** @type {string} */ upTo, /** @type {string} */ first) => {
        for (const [at, shown] of await read(isMerged ? partitionOf(topic, part) : topic, upTo, first.split(":")[1], PAGE_MESSAGES - all.length)) loaded.set(at, shown);
      };
      if (!loaded.has(id)) {
        // One request, and so one audit record, covers what is missing of this ledger.
        const end = ids.findLast((other) => other.id.split(":")[0] === id.split(":")[0] && !loaded.has(other.id))?.id ?? id;
        await (isOldestFirst ? load(end, id) : load(id, end));
        // The server reads backwards, and may have reached its limit before this entry.
        if (isOldestFirst && !loaded.has(id)) await load(id, id);
      }
      entries.set(id, loaded.get(id) ?? []);
      all.push(...(isOldestFirst ? entries.get(id) : entries.get(id).toReversed()));
      [next[part], after[part]] = [previous, id];
    }
    last = { newest, entries, all, further: next.some((id) => id !== "-") ? (isOldestFirst ? after : next).join(",") : "" };
    return { ...last, kafka, failures };
  };
}

/** The broker keeps the bytes of Kafka records in these properties. @param {string} name @param {string} value */
const maskProperty = (name, value) => (["__untranslated_value", "__original_key"].includes(name) && hasMasks() ? MASK : maskField(name, value));

/** Returns a function that reads entries by their positions, from `last` backwards until there are `limit` messages. Each
 * is decoded with the schema version that it was written with. @param {Topic} whole */
function entryReader({ schemaPath }) {
  const schemas = new Map();
  /** @type {(topic: Topic, entry: Metadata, payload: Uint8Array) => Promise<Shown[]>} */
  const unpack = async (topic, entry, payload) => {
    const encoded = bytesOf(entry["base64-schema-version"] ?? "");
    const isPartial = entry["is-encrypted"] === "true" || Number(entry["num-chunks-from-msg"]) > 1;
    const version = encoded.length > 0 && !isPartial ? encoded.reduce((sum, byte) => sum * 256 + byte, 0) : undefined;
    if (version !== undefined && !schemas.has(version)) schemas.set(version, await getIfAvailable(`${schemaPath}/${version}`));
    const schema = schemas.get(version) ?? null;
    // A chunk or a Protobuf message can look like text, and the key of a key-value schema has fields too.
    const isOpaque = hasMasks() && (isPartial || (version !== undefined && !isDecodable(schema?.type)));
    const lastOffset = entry["broker-entry-metadata-index"];
    return messagesOf(entry, payload).map((message, index, all) => ({
      ...message,
      topic,
      offset: lastOffset === undefined ? undefined : Number(lastOffset) - (all.length - 1 - index),
      entry,
      key: message.key && (isOpaque ? MASK : maskField("__key__", message.key)),
      properties: Object.fromEntries(Object.entries(message.properties).map(([name, value]) => [name, maskProperty(name, value)])),
      decoded: isOpaque ? MASKED_WHOLE : decode(message.payload, schema),
    })).filter((message) => !message.isRemoved);
  };
  return async (/** @type {Topic} */ topic, /** @type {string} */ last, /** @type {string} */ first, /** @type {number} */ limit) => {
    /** @type {Map<string, Shown[]>} */
    const read = new Map();
    const { entries } = await get(`${topic.path}/entries?upTo=${last}&first=${first}&limit=${limit}`);
    for (const { metadata, payload } of entries) read.set(metadata["message-id"], await unpack(topic, metadata, bytesOf(payload)));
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

/** @param {Shown} message @param {string} zone @param {boolean} mayProduce */
function inspect({ topic, offset, id, key, properties, payload, entry, decoded }, zone, mayProduce) {
  const time = (/** @type {string | undefined} */ value) => value && dateTime(value, zone);
  const [name, type] = [`message-${id.replace(/\D/g, "-")}`, { type: "application/octet-stream" }];
  const download = hasMasks()
    ? decoded !== MASKED_WHOLE && button("Download as shown", () => saveFile(`${name}.txt`, new Blob([decoded.whole], type)))
    : button("Download", () => saveFile(`${name}.bin`, new Blob([payload.slice()], type)));
  const [ledgerId, entryId] = id.match(/\d+/g) ?? [];
  const command = h("code", {}, `hulse admin --admin-url ${shellWord(location.origin)} topics get-message-by-id -l ${ledgerId} -e ${entryId} ${shellWord(topic.name)}`);
  const isRecord = offset !== undefined && !entry["marker-type"] && entry["is-encrypted"] !== "true" && !(Number(entry["num-chunks-from-msg"]) > 1);
  const saveRecord = () => recordAt(topic, Number(offset)).then((line) => saveFile(`${name}.jsonl`, new Blob([line, "\n"], type)), (error) => announce(reasonOf(error)));
  show(offset === undefined ? `Message ${id}` : `Message at offset ${offset}`, (close) => [
    row(button("Close", close), download, h("a", { class: "button", href: href("traces", { topic: topic.name, id }) }, "Trace"),
      copyButton("Copy as command", command),
      isRecord && !hasMasks() && button("Save as JSON line", saveRecord),
      isRecord && mayProduce && key !== undefined && !topic.name.startsWith("segment:") && changeButton("Delete key", () => {
        close();
        deleteKey(topic, Number(offset));
      }, "danger")),
    facts({
      Key: key,
      Partition: partitionIndex(topic),
      "Pulsar's id": id,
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
