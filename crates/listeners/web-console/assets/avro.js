// Reads Avro's binary encoding into plain values. Unions are unwrapped, and bytes become hexadecimal text.

/** @typedef {import("./api.js").Json} Json */

/** Bounds the work on a payload whose counts are wrong, since some values take no bytes. */
const MAX_VALUES = 200_000;

/** Reads bytes in order, and throws at their end. */
export class Reader {
  offset = 0;

  /** @param {Uint8Array} bytes */
  constructor(bytes) {
    this.bytes = bytes;
  }

  get isAtEnd() {
    return this.offset === this.bytes.length;
  }

  /** @param {number} length */
  take(length) {
    if (!(length >= 0 && length <= this.bytes.length - this.offset)) throw new Error("the data ends too early");
    return this.bytes.subarray(this.offset, (this.offset += length));
  }

  /** @param {number} length */
  view(length) {
    const { buffer, byteOffset } = this.take(length);
    return new DataView(buffer, byteOffset, length);
  }

  varint() {
    let value = 0n;
    for (let shift = 0n; shift < 70n; shift += 7n) {
      const [byte] = this.take(1);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
    throw new Error("a number is too long");
  }
}

/** A number if that is exact, and otherwise its digits. @param {bigint} value */
export const exact = (value) => (Number.isSafeInteger(Number(value)) ? Number(value) : String(value));

/** JSON has no numbers for NaN and the infinities, so they become text. @param {number} value */
export const double = (value) => (Number.isFinite(value) ? value : String(value));

/** A float with the fewest digits that identify it: 0.1, not 0.10000000149011612. @param {number} value */
export function float(value) {
  const rounded = Array.from({ length: 9 }, (_, index) => Number(value.toPrecision(index + 1)));
  return double(rounded.find((one) => Math.fround(one) === value) ?? value);
}

/** @param {Uint8Array} bytes */
export const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** Throws if the payload is not exactly one value of the schema. @param {Json} schema @param {Uint8Array} payload */
export function readAvro(schema, payload) {
  const reader = new Reader(payload);
  const named = new Map();
  const resolved = resolve(schema, "", named);
  let budget = MAX_VALUES;
  const long = () => {
    const zigzag = reader.varint();
    return (zigzag >> 1n) ^ -(zigzag & 1n);
  };
  const sized = () => reader.take(Number(long()));
  const string = () => new TextDecoder().decode(sized());
  const blocks = (/** @type {() => Json} */ item) => {
    const items = [];
    for (let count = long(); count !== 0n; count = long()) {
      // A negative count is followed by the block's size.
      if (count < 0n) long();
      for (let left = Math.abs(Number(count)); left > 0; left--) items.push(item());
    }
    return items;
  };
  /** @param {Json} type @returns {Json} */
  const read = (type) => {
    if (--budget < 0) throw new Error("it has too many values to show");
    switch (type?.type) {
      case "null": return null;
      case "boolean": return reader.take(1)[0] !== 0;
      case "int": case "long": return exact(long());
      case "float": return float(reader.view(4).getFloat32(0, true));
      case "double": return double(reader.view(8).getFloat64(0, true));
      case "string": return string();
      case "bytes": return hex(sized());
      case "fixed": return hex(reader.take(type.size));
      case "enum": return type.symbols[Number(long())];
      case "union": return read(type.branches[Number(long())]);
      case "array": return blocks(() => read(type.items));
      case "map": return Object.fromEntries(blocks(() => [string(), read(type.values)]));
      case "record": return Object.fromEntries(type.fields.map((/** @type {Json} */ field) => [field.name, read(field.type)]));
      default: throw new Error("a type is unknown");
    }
  };
  const value = read(resolved);
  if (!reader.isAtEnd) throw new Error("bytes are left over");
  return value;
}

/** Gives every type the form `{type, …}`, and replaces names by their definitions.
 * @param {Json} schema @param {string} namespace @param {Map<string, Json>} named @returns {Json} */
function resolve(schema, namespace, named) {
  if (Array.isArray(schema)) return { type: "union", branches: schema.map((branch) => resolve(branch, namespace, named)) };
  if (typeof schema === "string") return named.get(`${namespace}.${schema}`) ?? named.get(schema) ?? named.get(`.${schema}`) ?? { type: schema };
  if (!["record", "enum", "fixed", "array", "map"].includes(schema.type)) return resolve(schema.type, namespace, named);
  const type = { ...schema };
  let inner = namespace;
  if (schema.name) {
    const fullName = schema.name.includes(".") ? schema.name : `${schema.namespace ?? namespace}.${schema.name}`;
    named.set(fullName, type);
    inner = fullName.slice(0, fullName.lastIndexOf("."));
  }
  type.fields &&= schema.fields.map((/** @type {Json} */ field) => ({ name: field.name, type: resolve(field.type, inner, named) }));
  type.items &&= resolve(schema.items, inner, named);
  type.values &&= resolve(schema.values, inner, named);
  return type;
}
