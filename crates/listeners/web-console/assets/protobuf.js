// Reads Protobuf messages into plain values, with the descriptors of a `PROTOBUF_NATIVE` schema.

import { Reader, double, exact, float, hex } from "./avro.js";

/** @typedef {import("./api.js").Json} Json */
/** @typedef {Map<number, Json[]>} Fields */

/** @param {Uint8Array | undefined} bytes */
export const utf8 = (bytes) => new TextDecoder().decode(bytes);

/** Returns the values of each field number: a varint as a bigint, and all others as bytes. @param {Uint8Array} bytes */
export function protobufFields(bytes) {
  /** @type {Fields} */
  const fields = new Map();
  for (const reader = new Reader(bytes); !reader.isAtEnd; ) {
    const tag = Number(reader.varint());
    const values = fields.get(tag >>> 3) ?? [];
    values.push(take(reader, tag & 7));
    fields.set(tag >>> 3, values);
  }
  return fields;
}

/** @param {Reader} reader @param {number} wireType */
function take(reader, wireType) {
  switch (wireType) {
    case 0: return reader.varint();
    case 1: return reader.take(8);
    case 2: return reader.take(Number(reader.varint()));
    case 5: return reader.take(4);
    default: throw new Error("unexpected wire type");
  }
}

const view = (/** @type {Uint8Array} */ bytes) => new Reader(bytes).view(bytes.length);
const signed = (/** @type {bigint} */ raw) => exact(BigInt.asIntN(64, raw));
const zigzag = (/** @type {bigint} */ raw) => exact((raw >> 1n) ^ -(raw & 1n));
const [MESSAGE, ENUM, REPEATED] = [11, 14, 3n];

/** The wire type and the conversion for each number of `FieldDescriptorProto.Type`. @type {Record<number, [number, (raw: Json) => Json]>} */
const TYPES = {
  1: [1, (raw) => double(view(raw).getFloat64(0, true))],
  2: [5, (raw) => float(view(raw).getFloat32(0, true))],
  3: [0, signed],
  4: [0, exact],
  5: [0, signed],
  6: [1, (raw) => exact(view(raw).getBigUint64(0, true))],
  7: [5, (raw) => view(raw).getUint32(0, true)],
  8: [0, Boolean],
  9: [2, utf8],
  [MESSAGE]: [2, protobufFields],
  12: [2, hex],
  13: [0, exact],
  [ENUM]: [0, signed],
  15: [5, (raw) => view(raw).getInt32(0, true)],
  16: [1, (raw) => exact(view(raw).getBigInt64(0, true))],
  17: [0, zigzag],
  18: [0, zigzag],
};

/** @type {(descriptor: Fields, number: number) => Json} */
const one = (descriptor, number) => descriptor.get(number)?.[0];
/** @type {(descriptor: Fields, number: number) => Fields[]} */
const children = (descriptor, number) => (descriptor.get(number) ?? []).map(protobufFields);

/** Returns the fields of each message type and the symbols of each enum, by the type's full name. @param {Uint8Array} files */
function membersOfTypes(files) {
  /** @type {Map<string, Fields[]>} */
  const members = new Map();
  /** @type {(scope: string, messages: Fields[], enums: Fields[]) => void} */
  const add = (scope, messages, enums) => {
    for (const type of [...messages, ...enums]) members.set(`${scope}.${utf8(one(type, 1))}`, children(type, 2));
    for (const type of messages) add(`${scope}.${utf8(one(type, 1))}`, children(type, 3), children(type, 4));
  };
  for (const file of children(protobufFields(files), 1)) add(one(file, 2)?.length ? `.${utf8(one(file, 2))}` : "", children(file, 4), children(file, 5));
  return members;
}

/** Returns the fields that the payload has. A map is a list of its entries.
 * @param {Uint8Array} files A `FileDescriptorSet`. @param {string} root @param {Uint8Array} payload */
export function readProtobuf(files, root, payload) {
  const members = membersOfTypes(files);
  /** @type {(typeName: string, message: Fields) => Json} */
  const read = (typeName, message) => Object.fromEntries(Array.from(message, ([number, raws]) => {
    // The fields of `FieldDescriptorProto`: 1 name, 3 number, 4 label, 5 type, 6 type name.
    const field = members.get(typeName)?.find((other) => Number(one(other, 3)) === number);
    if (!field) throw new Error(`the schema has no field ${number}`);
    const [type, inner] = [Number(one(field, 5)), utf8(one(field, 6))];
    const [wireType, convert] = TYPES[type];
    const values = raws.flatMap((raw) => (wireType === 2 || typeof raw === "bigint" ? [raw] : unpacked(raw, wireType))).map((raw) => {
      const symbol = type === ENUM && members.get(inner)?.find((other) => one(other, 2) === raw);
      if (symbol) return utf8(one(symbol, 1));
      return type === MESSAGE ? read(inner, convert(raw)) : convert(raw);
    });
    return [utf8(one(field, 1)), one(field, 4) === REPEATED ? values : values.at(-1)];
  }));
  return read(`.${root}`, protobufFields(payload));
}

/** @param {Uint8Array} bytes @param {number} wireType */
function unpacked(bytes, wireType) {
  const values = [];
  for (const reader = new Reader(bytes); !reader.isAtEnd; ) values.push(take(reader, wireType));
  return values;
}
