// Traces of single messages: a list of the newest, and the waterfall of one.

import { ApiError, get, getIfAvailable, request, typedTopic } from "../api.js";
import { ask, show } from "../dialog.js";
import { dateTime, duration, plural } from "../format.js";
import { badge, button, card, changeButton, empty, facts, h, heading, input, link, linkForm, muted, notice, number, row, svg, saveFile, table, tabs, text, topicLink } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../ui.js").View} View */

/** A pause in which no step runs takes at most this share of the time of all steps, so that they stay visible. */
const LONGEST_PAUSE = 0.15;

/** @param {number} us */
const time = (us) => (us < 10_000_000 ? `${(us / 1000).toFixed(2)} ms` : duration(us / 1_000_000));

/** @param {View} view */
export async function traces(view) {
  const [name, id] = [view.param("topic").trim(), view.param("id").trim()];
  const topic = name ? await typedTopic(name) : null;
  const position = /^\(?(-?\d+)[:,](\d+)/.exec(id);
  const sampling = await getIfAvailable("traces/sampling");
  const search = linkForm(view, "Find", {},
    input("Topic", "topic", { value: name, placeholder: "tenant/namespace/topic", size: 36 }),
    input("Message id or trace id", "id", { value: id, placeholder: "ledger:entry", pattern: "\\s*(\\(?-?\\d+[:,]\\d+.*|[0-9a-f]{32})\\s*", size: 34 }));
  if (topic && position) {
    const crumbs = [link("Traces", "traces"), link(topic.local, "traces", { topic: topic.name })];
    const content = await view.live(() => waterfall(`${topic.path}/traces/${position[1]}/${position[2]}`));
    return [heading(`Message ${position[1]}:${position[2]}`, crumbs), search, content];
  }
  const query = new URLSearchParams({ notable: String(view.param("tab") === "notable"), ...(id && !position && { traceId: id }) });
  const content = position
    ? notice("warn", "Which topic is the message in?", "A message id is looked up in a topic.")
    : await view.live(() => list(`${topic ? `${topic.path}/traces` : "traces"}?${query}`));
  return [heading("Traces", [], sampling && changeButton("Sampling", changeSampling)), search, tabs(view, { "": "Newest", notable: "Slow and failed" }), content];
}

/** @param {Json[]} nodes */
const unanswered = (nodes) => nodes.map(({ node, reason }) => notice("warn", `Incomplete: ${node} did not answer`, reason));

/** @param {string} path */
async function list(path) {
  const found = await get(path).catch((error) => (path.startsWith("traces?") && error.kind === "denied" ? null : Promise.reject(error)));
  if (!found) return empty("Enter a topic", "Your role sees the traces of the topics whose statistics it may read.");
  return [unanswered(found.unanswered), card("Publishes, newest first", table([
    text("Message", (span) => link(span.messageId.startsWith("-") ? "not stored" : span.messageId, "traces", { topic: span.topic, id: span.messageId })),
    text("Topic", (span) => topicLink(span.topic)),
    text("Received", (span) => h("time", {}, dateTime(span.startUs / 1000))),
    text("Producer", (span) => h("span", { class: "line" }, span.attributes["hulse.producer.name"])),
    text("Result", (span) => (span.error ? badge("failed", "bad") : badge("stored", "good"))),
    number("Until the answer", (span) => time(span.durationUs)),
  ], found.traces, empty("No traces", "Quiet topics are traced fully, busy ones by sampling, and slow and failed messages always.", "hulse client produce my-topic -m hello")))];
}

/** @param {string} path */
async function waterfall(path) {
  const trace = await get(path).catch((error) => (error.kind === "missing" ? error : Promise.reject(error)));
  if (trace instanceof ApiError) return empty("No trace", trace.message);
  const { spans, slowest } = trace;
  const { place, pauses } = timeAxis(spans);
  const start = Math.min(...spans.map((/** @type {Json} */ span) => span.startUs));
  const isSlowest = (/** @type {Json} */ span) => span.spanId === slowest.spanId;
  const bar = (/** @type {Json} */ span) => {
    const [left, right] = [place(span.startUs), place(span.startUs + span.durationUs)];
    return svg("svg", { class: "span-bar", "aria-hidden": "true" },
      pauses.map(([from, to]) => svg("rect", { class: "pause", x: `${from}%`, width: `${to - from}%`, height: "100%" })),
      svg("rect", { class: span.error ? "failed" : isSlowest(span) && "slowest", x: `${left}%`, width: `${Math.max(right - left, 0.8)}%`, y: "20%", height: "60%", rx: 2 }));
  };
  const step = (/** @type {Json} */ span) => h("div", { class: "span-name" },
    Array.from({ length: span.depth }, () => h("span", { class: "indent" })),
    button(span.name, () => inspect(span)), h("span", { class: "line muted" }, span.about),
    isSlowest(span) && badge("slowest", "warn"), span.error && badge("failed", "bad"),
    span.attributes["hulse.bookie.after_quorum"] && badge("after the quorum"));
  const failed = spans.find((/** @type {Json} */ span) => span.error);
  return [
    unanswered(trace.unanswered),
    failed && notice("bad", `${failed.name} failed`, failed.error),
    notice(slowest.ownUs >= 100_000 ? "warn" : "good", "Slowest step", `${time(slowest.ownUs)} spent ${slowest.cause}.`),
    card(plural(spans.length, "step"), [
      table([text("Step", step), number("Start", (span) => time(span.startUs - start)), number("Duration", (span) => time(span.durationUs)), text("Timeline", bar)], spans, null, 500),
      pauses.length > 0 && muted("Shaded parts are pauses between steps, and are shortened."),
      facts({ Topic: spans[0].topic && topicLink(spans[0].topic), Began: dateTime(start / 1000), "Trace id": h("code", {}, trace.traceId) }),
    ], button("Download", () => download(path, trace.traceId))),
  ];
}

/** Maps times to percent of the timeline, with long pauses shortened. @param {Json[]} spans */
function timeAxis(spans) {
  /** The periods in which some step runs. @type {{from: number, to: number, at: number}[]} */
  const busy = [];
  for (const { startUs, durationUs } of spans.toSorted((one, other) => one.startUs - other.startUs)) {
    const last = busy.at(-1);
    if (last && startUs <= last.to) last.to = Math.max(last.to, startUs + durationUs);
    else busy.push({ from: startUs, to: startUs + durationUs, at: 0 });
  }
  const longest = Math.max(busy.reduce((sum, { from, to }) => sum + to - from, 0) * LONGEST_PAUSE, 1);
  const shortened = [];
  let length = 0;
  for (const [index, period] of busy.entries()) {
    const pause = index > 0 ? period.from - busy[index - 1].to : 0;
    if (pause > longest) shortened.push([length, length + longest]);
    period.at = length + Math.min(pause, longest);
    length = period.at + period.to - period.from;
  }
  // The last percent is for a step that begins at the very end.
  const percent = (/** @type {number} */ at) => (99 * at) / Math.max(length, 1);
  const place = (/** @type {number} */ us) => {
    const period = busy.findLast(({ from }) => from <= us) ?? busy[0];
    return percent(period.at + us - period.from);
  };
  return { place, pauses: shortened.map((ends) => ends.map(percent)) };
}

/** @param {Json} span */
function inspect(span) {
  const links = span.links.map((/** @type {string[]} */ [trace]) => h("p", {}, h("code", {}, trace)));
  show(span.name, (close) => [
    row(button("Close", close)),
    facts({ Node: span.node, Duration: time(span.durationUs), "Of its own": time(span.ownUs), Error: span.error ?? undefined, "Linked traces": links.length > 0 && links }),
    table([text("Attribute", ([name]) => name), text("Value", ([, value]) => String(value))], Object.entries(span.attributes)),
  ]);
}

/** Saves a trace as OTLP/JSON. @param {string} path @param {string} traceId */
async function download(path, traceId) {
  saveFile(`trace-${traceId}.json`, await (await request("GET", `${path}?format=otlp`)).blob());
}

async function changeSampling() {
  const current = await get("traces/sampling");
  const ratio = { type: "number", min: 0, max: 1, step: "any" };
  ask("Sampling", "Apply", [
    input("Traces per second of each broker", "rate", { type: "number", min: 0, required: true, value: current.tracesPerSecond }),
    input("Or a fixed fraction of all entries", "sample", { ...ratio, value: current.sampleRatio ?? "" }),
    input("Largest fraction that is exported", "exported", { ...ratio, required: true, value: current.exportRatio }),
    muted("This applies to each broker and bookie until it restarts."),
  ], async ({ rate, sample, exported }) => {
    const wanted = { tracesPerSecond: Number(rate), sampleRatio: sample ? Number(sample) : null, exportRatio: Number(exported) };
    const missed = (await (await request("PUT", "traces/sampling", wanted)).json()).unanswered.map((/** @type {Json} */ one) => one.node);
    return missed.length > 0 ? `Changed, except on ${missed.join(", ")}.` : "Changed on all nodes.";
  });
}
