// The dialogs that publish. A message is the record that `hulse tail` prints and `hulse publish` reads.

import { get, partitionOf, request } from "../api.js";
import { ask } from "../dialog.js";
import { checkbox, input, muted, pairsOf, textArea } from "../ui.js";

/** @typedef {import("../api.js").Topic} Topic */

/** Confluent's serializers can name the schema of a key in this header. */
const KEY_HEADER = /^(__kafka_encoding\.)?__key_schema_id$/;

/** Returns the record as text, because parsing it would round large numbers. @param {Topic} topic @param {number} offset */
export const recordAt = async (topic, offset) => (await request("GET", `${topic.path}/record?offset=${offset}`)).text();

/** @param {Topic} whole @param {number} partitions */
export function produce(whole, partitions) {
  ask(`Produce to ${whole.local}`, "Send", [
    textArea("Value", "payload", 6),
    checkbox("No value: a tombstone, which deletes its key from a compacted topic", "tombstone"),
    input("Key", "key"),
    partitions > 1 && input("Partition", "partition", { type: "number", min: 0, max: partitions - 1, placeholder: "that of the key" }),
    textArea("Properties, one name=value per line", "properties", 2),
    muted("The value is encoded with the topic's newest schema, if it has one. For Avro, write plain JSON, as the messages are shown."),
  ], async ({ payload, tombstone, key, partition, properties }) => {
    if (tombstone && (payload || !key)) throw new Error("A tombstone needs a key, and has no value.");
    const topic = partition ? partitionOf(whole, partition) : whole;
    const schema = await get(whole.schemaPath).catch((error) => (error.kind === "missing" ? null : Promise.reject(error)));
    const headers = Object.fromEntries(pairsOf(properties));
    if (schema?.type === "KEY_VALUE") {
      if (tombstone) throw new Error("This topic encodes its keys. Open a message that has the key, and choose Delete key.");
      if (key && partitions > 1 && !partition) throw new Error("This topic encodes its keys, so name the partition.");
      return producePair(topic, schema.version, { payload, key: key || undefined, properties: headers });
    }
    const isEncoded = schema && !["STRING", "JSON", "BYTES", "NONE"].includes(schema.type) && isValue(payload);
    const value = tombstone ? "null" : isEncoded ? payload : JSON.stringify(payload);
    return publish(topic, `{"key":${JSON.stringify(key || null)},"headers":${JSON.stringify(headers)},"value":${value}}`);
  });
}

/** Sends a tombstone with the stored bytes of a message's key to the partition of that message. @param {Topic} topic @param {number} offset */
export function deleteKey(topic, offset) {
  ask("Delete key", "Send tombstone", [
    muted(`Consumers of ${topic.local} get a message with this key and no value. Compaction then removes all earlier messages of the key.`),
  ], async () => {
    const { key, keyBase64, orderingKeyBase64, raw, schema, headers } = JSON.parse(await recordAt(topic, offset));
    const kept = Object.fromEntries(Object.entries(headers ?? {}).filter(([name]) => KEY_HEADER.test(name)));
    return publish(topic, JSON.stringify({ key, keyBase64, orderingKeyBase64, raw, schema, headers: kept, value: null }));
  });
}

/** @param {Topic} topic @param {string} record */
async function publish(topic, record) {
  const { id, warning } = await (await request("POST", `/topics/${topic.path}/record`, new Blob([record]))).json();
  return `Stored as ${id}.${warning ? ` Warning: ${warning}` : ""}`;
}

/** Only Pulsar's own route encodes the key and the value of a pair from text. @param {Topic} topic @param {number} schemaVersion @param {object} message */
async function producePair(topic, schemaVersion, message) {
  const path = `/topics/${topic.path.replace(/-partition-(\d+)$/, "/partitions/$1")}`;
  const response = await request("POST", path, { schemaVersion, producerName: "console", messages: [message] });
  const [result] = (await response.json()).messagePublishResults;
  if (result.errorCode) throw new Error(result.errorMsg);
  return `Stored as ${result.messageId}.`;
}

/** Whether a text is JSON that would not be taken for a tombstone. @param {string} text */
function isValue(text) {
  try {
    return JSON.parse(text) !== null;
  } catch {
    return false;
  }
}
