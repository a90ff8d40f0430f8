// SQL over topics. The broker passes the statement to `hulse sql serve`, with the user's token.

import { ApiError, get, request, server } from "../api.js";
import { chart } from "../chart.js";
import { plural, rate } from "../format.js";
import { MASK, hasMasks, maskText, mentionsMasked } from "../mask.js";
import { card, checkbox, empty, h, heading, muted, notice, row, table, valuesOf } from "../ui.js";
import { payloadsHidden } from "./messages.js";

/** @typedef {{columns: {name: string, kind: string}[], rows: (string | null)[][], truncated: boolean}} Result */

const REFRESH_MS = 5000;
const MAX_CHARACTERS = 1000;

/** @param {import("../ui.js").View} view */
export async function query(view) {
  if (server.hidesPayloads) return [heading("Query"), payloadsHidden()];
  if (!(await get("sql")).configured) {
    return [heading("Query"), empty("No SQL server is configured", "Start one, and set this broker's sqlServiceUrl to postgresql://localhost:5432.", "hulse sql serve")];
  }
  const [sql, repeats] = [view.param("sql", "SHOW TABLES"), view.param("repeat") !== ""];
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const wanted = view.link({ repeat: "", ...valuesOf(form) });
    if (wanted === location.hash) dispatchEvent(new Event("changed"));
    else location.hash = wanted;
  };
  const onkeydown = (/** @type {KeyboardEvent} */ event) => event.key === "Enter" && (event.ctrlKey || event.metaKey) && form.requestSubmit();
  const form = h("form", { class: "card stack", onsubmit },
    h("textarea", { name: "sql", "aria-label": "Statement", rows: Math.min(16, Math.max(4, sql.split("\n").length)), spellcheck: "false", onkeydown }, sql),
    row(h("button", { class: "primary" }, "Run"), checkbox("Repeat every 5 seconds", "repeat", repeats),
      muted('Ctrl+Enter runs it. A topic is the table "tenant/namespace"."topic".')));
  // The form is shown at once, because a query may take long.
  const result = h("div", { "aria-live": repeats ? "off" : "polite" }, muted("Running…"));
  view.live(() => run(sql), repeats ? REFRESH_MS : Infinity).then(
    (region) => result.replaceChildren(region),
    (error) => result.replaceChildren(notice("bad", "The query failed", error.message)));
  return [heading("Query"), form, result];
}

/** @param {string} sql */
async function run(sql) {
  const started = performance.now();
  try {
    const result = masked(await (await request("POST", "sql", { sql })).json());
    const seconds = ((performance.now() - started) / 1000).toFixed(2);
    const fields = result.columns.map(({ name, kind }, index) =>
      ({ title: name, isNumber: kind === "number", cell: (/** @type {Result["rows"][0]} */ values) => cell(values[index]) }));
    return [trend(result), card("Result", [
      table(fields, result.rows, null, Infinity),
      muted(`${plural(result.rows.length, "row")} in ${seconds} s.`, result.truncated && " The result is larger; hulse sql prints all of it."),
    ])];
  } catch (error) {
    if (error instanceof ApiError && (error.kind === "refused" || error.kind === "denied")) {
      // An error can quote the value that caused it.
      const isWithheld = mentionsMasked(sql) || mentionsMasked(error.message);
      return notice("bad", "The query failed", isWithheld ? "The reason concerns a masked field, and is not shown. hulse sql prints it." : error.message);
    }
    throw error;
  }
}

/** Masks the columns whose titles mention a masked name, as `upper(t.name)` does, the fields of structs and JSON text,
 * and bytes, whose fields cannot be told apart. @param {Result} result @returns {Result} */
function masked(result) {
  if (!hasMasks()) return result;
  const isHidden = result.columns.map(({ name }) => mentionsMasked(name));
  return {
    ...result,
    columns: result.columns.map((column, index) => (isHidden[index] ? { ...column, kind: "text" } : column)),
    rows: result.rows.map((values) => values.map((value, index) => (isHidden[index] || /\\x[0-9a-f]{2}/.test(value ?? "") ? MASK : value && maskText(value)))),
  };
}

/** @param {string | null} value */
function cell(value) {
  if (value === null) return h("span", { class: "muted" }, "NULL");
  return value.length > MAX_CHARACTERS ? `${value.slice(0, MAX_CHARACTERS)}…` : value;
}

/** A chart, if the result is a time followed by one or two numbers that are not negative. @param {Result} result */
function trend({ columns: [time, ...lines], rows }) {
  if (time?.kind !== "time" || lines.length < 1 || lines.length > 2 || lines.some(({ kind }) => kind !== "number")) return null;
  const samples = rows.filter((values) => !values.includes(null)).map(([when, first, second]) =>
    ({ time: Date.parse(`${when?.replace(" ", "T").replace(/\+00$/, "")}Z`), line0: Number(first), line1: Number(second ?? 0) }));
  if (samples.length < 2 || !samples.every((sample) => Object.values(sample).every((value) => value >= 0 && value < Infinity))) return null;
  samples.sort((one, other) => one.time - other.time);
  return chart("Trend", samples, Object.fromEntries(lines.map(({ name }, index) => [name, `line${index}`])), rate);
}
