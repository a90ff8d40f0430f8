// Masks the values of the fields that `consoleMaskedFields` names. Names match in any letter case.

import { server } from "./api.js";

export const MASK = "****";

/** A string with the colon that makes it a name, a bracket or comma, or whatever else is between those. */
const JSON_TOKENS = /("[^"\\]*(?:\\.[^"\\]*)*")(\s*:)?|[{}[\],]|[^"{}[\],]+/g;

/** The setting as it was last seen, taken apart. `labels` finds a name that a value follows, as in `"name":` or `name=`. */
let masks = { setting: "", names: /** @type {string[]} */ ([]), words: /(?!)/, labels: /(?!)/ };

function current() {
  if (masks.setting !== server.maskedFields) {
    const names = server.maskedFields.toLowerCase().split(",").map((name) => name.trim()).filter(Boolean);
    const choices = names.map((name) => name.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")).join("|") || "(?!)";
    const followedBy = (/** @type {string} */ rest) => new RegExp(`(?<![\\p{L}\\p{N}_])(?:${choices})${rest}`, "iu");
    masks = { setting: server.maskedFields, names, words: followedBy("(?![\\p{L}\\p{N}_])"), labels: followedBy(`[\\\\"']*\\s*[:=]`) };
  }
  return masks;
}

export const hasMasks = () => current().names.length > 0;

/** @param {string} name */
export const isMasked = (name) => current().names.includes(name.toLowerCase());

/** Whether a masked name is a word of the text. @param {string} text */
export const mentionsMasked = (text) => current().words.test(text);

/** The value of a property or the like. @param {string} name @param {string} value */
export const maskField = (name, value) => (isMasked(name) ? MASK : maskText(value));

/** Masks the fields of JSON at any depth. Other text is masked as a whole if it mentions a masked name, because there is
 * no telling where the value ends. @param {string} text */
export function maskText(text) {
  if (!hasMasks()) return text;
  try {
    if (isJson(text)) return maskJson(text);
  } catch {
    return MASK;
  }
  return mentionsMasked(text) ? MASK : text;
}

/** Whether the text is a JSON object or array. @param {string} text */
export function isJson(text) {
  try {
    return /^\s*[{[]/.test(text) && Boolean(JSON.parse(text));
  } catch {
    return false;
  }
}

/** Works on the tokens, because parsing would round large numbers. @param {string} json @returns {string} */
function maskJson(json) {
  /** The depth within a value that is being left out. @type {number | undefined} */
  let depth;
  return json.replace(JSON_TOKENS, (token, string, colon) => {
    if (depth === 0 && (token === "," || token === "}")) depth = undefined;
    if (depth !== undefined) {
      if (token === "{" || token === "[") depth++;
      if (token === "}" || token === "]") depth--;
      return "";
    }
    if (!string) return token;
    const text = JSON.parse(string);
    if (!colon && isJson(text)) return JSON.stringify(maskJson(text));
    // A log line can quote JSON, or a part of it.
    if (!colon) return current().labels.test(text) ? `"${MASK}"` : token;
    if (!isMasked(text)) return token;
    depth = 0;
    return `${token}"${MASK}"`;
  });
}
