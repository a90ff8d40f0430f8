// The differences between two texts, line by line.

import { plural } from "./format.js";
import { h } from "./ui.js";

/** @typedef {{sign: " " | "-" | "+", line: string}} Line */

/** Texts that need a larger table are shown as one replaced block. */
const MAX_CELLS = 4_000_000;

/** The unchanged lines that are shown on each side of a change. */
const CONTEXT = 6;

/** Returns the lines of both texts, with the fewest marked as removed or added. @param {string} before @param {string} after @returns {Line[]} */
export function differences(before, after) {
  const [a, b] = [before.split("\n"), after.split("\n")];
  let [head, tail] = [0, 0];
  while (head < a.length && a[head] === b[head]) head++;
  while (head + tail < Math.min(a.length, b.length) && a.at(-1 - tail) === b.at(-1 - tail)) tail++;
  const changed = aligned(a.slice(head, a.length - tail), b.slice(head, b.length - tail));
  return [...marked(" ", a.slice(0, head)), ...changed, ...marked(" ", a.slice(a.length - tail))];
}

/** @param {Line["sign"]} sign @param {string[]} lines @returns {Line[]} */
const marked = (sign, lines) => lines.map((line) => ({ sign, line }));

/** Keeps the longest common subsequence. @param {string[]} a @param {string[]} b @returns {Line[]} */
function aligned(a, b) {
  if (a.length * b.length > MAX_CELLS) return [...marked("-", a), ...marked("+", b)];
  // `common[i][j]` is the length of that subsequence from the lines `i` and `j` on.
  const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
  }
  /** @type {Line[]} */
  const lines = [];
  let [i, j] = [0, 0];
  while (i < a.length && j < b.length) {
    const sign = a[i] === b[j] ? " " : common[i + 1][j] >= common[i][j + 1] ? "-" : "+";
    lines.push({ sign, line: sign === "+" ? b[j] : a[i] });
    if (sign !== "+") i++;
    if (sign !== "-") j++;
  }
  return [...lines, ...marked("-", a.slice(i)), ...marked("+", b.slice(j))];
}

/** Shows the changed lines with their context, and counts the others. @param {Line[]} lines */
export function differenceView(lines) {
  const isShown = lines.map((_, at) => lines.slice(Math.max(0, at - CONTEXT), at + CONTEXT + 1).some(({ sign }) => sign !== " "));
  return h("pre", { class: "diff" }, lines.map(({ sign, line }, at) => {
    if (isShown[at]) return h(sign === "+" ? "ins" : sign === "-" ? "del" : "span", {}, `${sign} ${line}`);
    if (isShown[at - 1] === false) return null;
    const end = isShown.indexOf(true, at);
    return h("span", { class: "muted" }, `… ${plural((end < 0 ? lines.length : end) - at, "unchanged line")}`);
  }));
}
