// Live charts. They begin with the last minutes that the brokers remember, and go on with the page's own samples.

import { getIfAvailable } from "./api.js";
import { bytes, clock, count, rate } from "./format.js";
import { card, columns, h, number, svg, table, text } from "./ui.js";

/** @typedef {{time: number} & Record<string, number>} Sample */

const MAX_SAMPLES = 600;
const MIN_SPAN_MS = 30_000;
const COUNTERS = ["msgInCounter", "msgOutCounter", "bytesInCounter", "bytesOutCounter"];

/** Appends a sample, and drops the oldest if a chart has no room for it. @param {Sample[]} samples @param {Sample} sample */
export const withSample = (samples, sample) => [...samples.slice(1 - MAX_SAMPLES), sample];

/** A past backlog is only an estimate. As far as the present one has as many entries, its count is the better measure.
 * @param {Record<string, number>} point @param {{entries: number, messages: number}} present @param {number} now @returns {Sample} */
function pastSample({ ageMs, msgRateIn, msgRateOut, msgThroughputIn, msgThroughputOut, backlogEntries, backlogMessages }, present, now) {
  const shared = Math.min(backlogEntries, present.entries);
  const backlog = shared * (present.messages / present.entries || 0) + (backlogEntries - shared) * (backlogMessages / backlogEntries || 0);
  return { time: now - ageMs, msgInCounter: msgRateIn, msgOutCounter: msgRateOut, bytesInCounter: msgThroughputIn, bytesOutCounter: msgThroughputOut, backlog };
}

/** Turns the counters of successive statistics into rates per second, which keep the counters' names. */
export class Traffic {
  /** @type {Sample[]} */
  samples = [];
  /** @type {Sample | undefined} */
  #last;

  /** The brokers' points, until the first reading gives them their times. @type {Record<string, number>[]} */
  #history = [];

  /** @param {string} path Of a history. */
  static async from(path) {
    const traffic = new Traffic();
    traffic.#history = (await getIfAvailable(path)) ?? [];
    return traffic;
  }

  /** @param {Record<string, number>} stats @param {{entries: number, messages: number, kafkaLag?: number}} backlog @param {number} time When the counters were read. */
  add(stats, backlog, time = Date.now()) {
    const last = this.#last;
    if (last && Math.abs(time - last.time) < 500) return;
    this.#last = { ...stats, time };
    if (!last || time < last.time) {
      // This is the first reading, or the clock was set back.
      this.samples = this.#history.splice(0).map((point) => pastSample(point, backlog, time));
      return;
    }
    // Counters start again when a topic is unloaded.
    const rates = COUNTERS.map((name) => [name, (Math.max(0, (stats[name] ?? 0) - (last[name] ?? 0)) * 1000) / (time - last.time)]);
    this.samples = withSample(this.samples, { ...Object.fromEntries(rates), backlog: backlog.messages, kafkaLag: backlog.kafkaLag ?? 0, isOwn: 1, time });
  }

  /** The current rate of a counter, as text. @param {string} counter */
  now(counter) {
    const sample = this.samples.at(-1);
    return sample?.isOwn ? `${rate(sample[counter])}/s` : "…";
  }

  charts() {
    // The brokers do not remember the lag, so its line begins with the page's own samples.
    const hasLag = this.samples.some((sample) => sample.kafkaLag > 0);
    return columns(
      chart("Messages per second", this.samples, { In: "msgInCounter", Out: "msgOutCounter" }, rate),
      chart("Bytes per second", this.samples, { In: "bytesInCounter", Out: "bytesOutCounter" }, bytes),
      chart("Backlog", this.samples, hasLag ? { Subscriptions: "backlog", "Kafka groups": "kafkaLag" } : { Messages: "backlog" }, count),
    );
  }
}

/**
 * @param {string} title @param {Sample[]} samples @param {Record<string, string>} series The field of each label.
 * @param {(value: number) => string} format
 */
export function chart(title, samples, series, format) {
  const lines = Object.entries(series);
  const highest = Math.max(1, ...samples.flatMap((sample) => lines.map(([, field]) => sample[field] ?? 0)));
  // The axis ends at a round number of the unit in which it is labelled.
  const unit = format === bytes ? 1024 ** Math.floor(Math.log2(highest) / 10) : 1;
  const step = unit * 10 ** Math.floor(Math.log10(highest / unit));
  const top = Math.ceil(highest / step) * step;
  const end = samples.at(-1)?.time ?? Date.now();
  const span = Math.max(MIN_SPAN_MS, end - (samples[0]?.time ?? end));
  const x = (/** @type {Sample} */ sample) => (100 - (100 * (end - sample.time)) / span).toFixed(2);
  const paths = samples.length === 0 ? [] : lines.map(([, field], index) => {
    const known = samples.slice(Math.max(0, samples.findIndex((sample) => field in sample)));
    const line = `M${known.map((sample) => `${x(sample)},${(100 - (100 * sample[field]) / top).toFixed(2)}`).join("L")}`;
    return svg("g", { class: `series${index}` }, svg("path", { class: "area", d: `${line}V100H${x(known[0])}Z` }), svg("path", { d: `${line}h0` }));
  });
  const plot = h("div", { class: "plot" },
    h("span", {}, format(top)),
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("path", { class: "grid", d: "M0,0H100M0,50H100M0,100H100" }), paths),
    h("div", { class: "row spread" }, h("span", {}, clock(end - span)), h("span", {}, clock(end))));
  const fields = [text("Time", (sample) => clock(sample.time)), ...lines.map(([label, field]) => number(label, (sample) => (field in sample ? format(sample[field]) : "–")))];
  const values = h("details", {}, h("summary", {}, "Show as table"), table(fields, samples.slice(-12).reverse(), "No samples yet."));
  return card(title, [plot, values], lines.map(([label], index) => h("span", { class: `legend series${index}` }, label)));
}
