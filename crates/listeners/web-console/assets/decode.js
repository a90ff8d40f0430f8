// Turns a stored entry, as the REST API returns it, into its messages, and a payload into text.

import { Reader, float, hex, readAvro } from "./avro.js";
import { MASK, hasMasks, isJson, maskText } from "./mask.js";
import { protobufFields, readProtobuf, utf8 } from "./protobuf.js";

/**
 * @typedef {object} Message
 * @property {string} id `ledger:entry`, followed by `#index` in a batch.
 * @property {string | undefined} key
 * @property {Record<string, string>} properties
 * @property {Uint8Array} payload
 * @property {boolean} isNull
 * @property {boolean} [isRemoved] Compaction has left only its place in the batch.
 */
/** @typedef {Record<string, string | undefined>} Metadata Of an entry, by the names of Pulsar's headers without `x-pulsar-`. */
/** @typedef {{format: string, text: string, isCut: boolean, whole: string}} Decoded `whole` is `text` before it was cut. */

const MAX_CHARACTERS = 16_384;
const MAX_HEX_BYTES = 1024;

/** @param {string} base64 */
export function bytesOf(base64) {
  const characters = atob(base64);
  const bytes = new Uint8Array(characters.length);
  for (let index = 0; index < bytes.length; index++) bytes[index] = characters.charCodeAt(index);
  return bytes;
}

/** Unpacks a batch. One that is encrypted or malformed stays a single message.
 * @param {Metadata} entry @param {Uint8Array} payload @returns {Message[]} */
export function messagesOf(entry, payload) {
  const id = entry["message-id"] ?? "";
  const whole = { id, key: entry["partition-key"], properties: JSON.parse(entry.property ?? "{}"), payload, isNull: entry["null-value"] === "true" };
  const count = Number(entry["num-batch-message"] ?? 0);
  if (count <= 0 || entry["is-encrypted"] === "true") return [whole];
  try {
    const [reader, messages] = [new Reader(payload), /** @type {Message[]} */ ([])];
    while (messages.length < count) {
      // The fields of `SingleMessageMetadata`: 1 properties, 2 key, 3 payload size, 4 compacted out, 9 null value.
      const metadata = protobufFields(reader.take(reader.view(4).getUint32(0)));
      const pairs = (metadata.get(1) ?? []).map((pair) => protobufFields(pair));
      const key = metadata.get(2)?.[0];
      messages.push({
        id: count > 1 ? `${id}#${messages.length}` : id,
        key: key && utf8(key),
        properties: Object.fromEntries(pairs.map((pair) => [utf8(pair.get(1)?.[0]), utf8(pair.get(2)?.[0])])),
        payload: reader.take(Number(metadata.get(3)?.[0])),
        isNull: metadata.get(9)?.[0] === 1n,
        isRemoved: metadata.get(4)?.[0] === 1n,
      });
    }
    return messages;
  } catch {
    return [whole];
  }
}

/** @type {Record<string, (reader: Reader) => unknown>} */
const PRIMITIVES = {
  BOOLEAN: (reader) => reader.take(1)[0] !== 0,
  INT8: (reader) => reader.view(1).getInt8(0),
  INT16: (reader) => reader.view(2).getInt16(0),
  INT32: (reader) => reader.view(4).getInt32(0),
  INT64: (reader) => reader.view(8).getBigInt64(0),
  FLOAT: (reader) => float(reader.view(4).getFloat32(0)),
  DOUBLE: (reader) => reader.view(8).getFloat64(0),
  TIMESTAMP: (reader) => new Date(Number(reader.view(8).getBigInt64(0))).toISOString(),
};

/** What stands for a payload in which masked fields cannot be found. @type {Decoded} */
export const MASKED_WHOLE = { format: "Masked as a whole, because its fields cannot be told apart", text: MASK, isCut: false, whole: MASK };

/** Whether `decode` knows where the fields of this type of schema are. @param {string} type */
export const isDecodable = (type) => ["AVRO", "JSON", "STRING", "BYTES", "NONE"].includes(type) || Object.hasOwn(PRIMITIVES, type);

/** Decodes by the schema if it can, or else as text, or else shows the bytes. Masked fields are not in the result.
 * @param {Uint8Array} payload @param {{type: string, data: string} | null} schema @returns {Decoded} */
export function decode(payload, schema) {
  /** @type {(format: string, text: string) => Decoded} */
  const cut = (format, text) => {
    const whole = maskText(text);
    if (whole === MASK && text !== MASK) return MASKED_WHOLE;
    return { format, text: whole.slice(0, MAX_CHARACTERS), isCut: whole.length > MAX_CHARACTERS, whole };
  };
  let remark = "";
  try {
    if (schema?.type === "AVRO") return cut("Avro", JSON.stringify(readAvro(JSON.parse(schema.data), payload)));
    if (schema?.type === "PROTOBUF_NATIVE") {
      const { fileDescriptorSet, rootMessageTypeName } = JSON.parse(schema.data);
      return cut("Protobuf", JSON.stringify(readProtobuf(bytesOf(fileDescriptorSet), rootMessageTypeName, payload)));
    }
    if (schema && Object.hasOwn(PRIMITIVES, schema.type)) return cut(schema.type, String(PRIMITIVES[schema.type](new Reader(payload))));
  } catch (error) {
    remark = ` (not decoded as ${schema?.type}: ${error instanceof Error ? error.message : error})`;
  }
  const text = asText(payload);
  if (hasMasks() && (remark || text === undefined)) return MASKED_WHOLE;
  if (text !== undefined) return cut((isJson(text) ? "JSON" : "Text") + remark, text);
  return { ...cut(`Bytes${remark}`, hex(payload.subarray(0, MAX_HEX_BYTES))), isCut: payload.length > MAX_HEX_BYTES };
}

/** @param {Uint8Array} payload */
function asText(payload) {
  if (payload.some((byte) => byte < 9 || (byte > 13 && byte < 27))) return undefined;
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(payload);
  } catch {
    return undefined;
  }
}

/** Indents JSON without parsing its numbers, which would round the large ones. Other text is left as it is. @param {string} text */
export function indent(text) {
  if (!isJson(text)) return text;
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, 20))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    if (token === "{" || token === "[" || token === ",") return token + newLine();
    if (token === "}" || token === "]") return newLine() + token;
    return token === ":" ? ": " : token.trim();
  });
}
