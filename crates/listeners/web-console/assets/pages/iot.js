// The live readings of devices, with an alarm rule and a simulator that shows that no reading is lost.

import { allowed } from "../allowed.js";
import { partitionCount, server, typedTopic } from "../api.js";
import { chart } from "../chart.js";
import { ask } from "../dialog.js";
import { clock, count, plural, rate } from "../format.js";
import { Channel } from "../iot/channel.js";
import { Fleet, MAX_DEVICES, RECENT_MS, USUAL_READINGS, parseReading } from "../iot/fleet.js";
import { MAX_PENDING, Simulator } from "../iot/simulator.js";
import { MASK, isMasked } from "../mask.js";
import { announce, badge, button, card, changeButton, columns, empty, facts, h, heading, input, link, linkForm, muted, notice, number, table, text, tiles, topicLink } from "../ui.js";
import { payloadsHidden } from "./messages.js";

/** @typedef {import("../api.js").Json} Json */

const REFRESH_MS = 250;
const MAX_SHOWN_DEVICES = 60;
const BY_NAME = new Intl.Collator("en", { numeric: true });

const FAULTS = {
  "Find the PID": "pgrep -ax hulse",
  "Stall a bookie": "kill -STOP PID; sleep 5; kill -CONT PID",
  "Kill a broker": "kill -9 PID  # then start it again",
};

/** @param {import("../ui.js").View} view */
export async function iot(view) {
  if (server.hidesPayloads) return [heading("IoT"), payloadsHidden()];
  const topic = await typedTopic(view.param("topic", "readings"));
  const factor = Number(view.param("factor", "3"));
  if (!(factor >= 1)) throw new Error("The factor of the alarm must be a number of at least 1.");
  const fleet = new Fleet(factor);
  const may = await allowed({ produce: `GET /ws/v2/producer/${topic.path}`, consume: `GET /ws/v2/consumer/${topic.path}/console-simulator` });
  const maySimulate = !server.readOnly && may.produce && may.consume;
  /** The server sends at most 1000 messages that are not acknowledged, which bounds this list and the rate of the page.
   * @type {{messageId: string, properties: Json, reading: ReturnType<typeof parseReading>, arrivedAt: number}[]} */
  const inbox = [];
  const received = (/** @type {Json} */ { messageId, properties: { simulator, sequence, attempt }, payload }) =>
    inbox.push({ messageId, properties: { simulator, sequence, attempt }, reading: parseReading(payload), arrivedAt: Date.now() });
  // Without the check, looking at the page would create the topic.
  const reader = new Channel(`reader/${topic.path}`, { check: () => partitionCount(topic), received });
  /** The current or the last run. @type {Simulator | undefined} */
  let simulator;
  let [others, hadProblem] = [0, false];

  const start = () => ask("Start the simulator", "Start", [
    muted(`Simulated sensors in this tab publish a reading a second to ${topic.name}, where other consumers get them too. `,
      "A subscription keeps the topic's messages until you stop the simulator or leave the page."),
    input("Devices", "devices", { type: "number", min: 1, max: 500, value: 25, required: true }),
  ], async ({ devices }) => {
    reader.close();
    simulator = new Simulator(topic, Number(devices), received);
    return "The simulator is running.";
  });
  const disconnect = () => {
    reader.close();
    simulator?.end();
  };
  const { signal } = view;
  signal.addEventListener("abort", disconnect);
  addEventListener("pagehide", disconnect, { signal });
  // A reader that is not served would keep the topic's messages.
  document.addEventListener("visibilitychange", () => document.hidden && reader.close(), { signal });

  const figures = await view.live(async () => {
    const now = Date.now();
    const running = simulator?.state === "ended" ? undefined : simulator;
    for (const { messageId, properties, reading, arrivedAt } of inbox.splice(0)) {
      if (!reading) others++;
      else if (running?.show(properties) ?? true) fleet.add(reading, arrivedAt, now);
      (running?.subscription ?? reader).send({ messageId });
    }
    if (running) running.advance();
    else if (!signal.aborted) reader.keepOpen();
    fleet.sample(now, running?.waiting ?? 0);

    const { error } = running ?? reader;
    if (error?.kind === "unauthenticated") throw error;
    const problem = error?.kind === "missing" ? undefined : error;
    if (Boolean(problem) !== hadProblem) announce(problem ? `Reconnecting. ${problem.message}` : "Connected again.");
    hadProblem = Boolean(problem);
    const online = [...fleet.devices.values()].filter(({ seenAt }) => now - seenAt < RECENT_MS).length;
    const lastRate = fleet.rates.at(-1)?.readings;
    return [
      tiles({
        "Devices online": `${count(online)} of ${count(fleet.devices.size)}${fleet.devices.size === MAX_DEVICES ? "+" : ""}`,
        Readings: lastRate === undefined ? "…" : `${rate(lastRate)}/s`,
        "Device to screen, p99": fleet.p99 === undefined ? "–" : milliseconds(fleet.p99),
        Alarms: count(fleet.alarmCount),
      }),
      maySimulate && simulatorCard(simulator, start, running && problem),
      // One element stands here in any case, so that those after it keep their state.
      h("div", { class: "optional" }, !running && problem && problemNotice(problem, "Readings that are published meanwhile are not shown.")),
      h("div", { class: "fleet" }, devicesCard(fleet, now, others, topic, maySimulate), alarmsCard(fleet, factor)),
      columns(
        chart("Readings per second", fleet.rates, { Shown: "readings" }, rate),
        chart("Latency, p99", fleet.latencies, { Screen: "screen", Browser: "browser" }, milliseconds),
        simulator && chart("On their way", fleet.rates, { Simulated: "waiting" }, count),
      ),
    ];
  }, REFRESH_MS);

  return [heading("IoT", server.protocols.includes("MQTT") ? [link("MQTT clients", "mqtt")] : [], linkForm(view, "Show", {},
    input("Topic", "topic", { value: view.param("topic", "readings"), required: true }),
    input("Alarm factor", "factor", { type: "number", min: 1, max: 100, step: "any", value: factor, required: true }))), figures];
}

/** @param {string} field Of a reading. @param {string} value */
const unlessMasked = (field, value) => (isMasked(field) ? MASK : value);

/** @param {number} ms */
const milliseconds = (ms) => (ms < 10_000 ? `${count(ms)} ms` : `${rate(ms / 1000)} s`);

/** @param {import("../api.js").ApiError} error @param {string} consequence */
const problemNotice = ({ kind, message }, consequence) =>
  notice("warn", kind === "denied" ? "Your role lacks a permission" : "Reconnecting", `${message.replace(/\.$/, "")}. ${consequence}`);

/** @param {Simulator | undefined} simulator @param {() => void} start @param {import("../api.js").ApiError | undefined} problem */
function simulatorCard(simulator, start, problem) {
  const startButton = changeButton("Start the simulator", start, "primary");
  if (!simulator) {
    return card("Simulator", muted("Simulated sensors number their readings. Stall a bookie or kill a broker while they run, and see whether each reading arrives."), startButton);
  }
  const { state, counts: { sent, confirmed, shown, repeated, lost } } = simulator;
  const control = { running: button("Stop", () => simulator.stop()), stopping: button("Stop waiting", () => simulator.end()), ended: startButton }[state];
  return card("Simulator", [
    h("div", { class: "counters" }, tiles({ Sent: count(sent), Confirmed: count(confirmed), Shown: count(shown), "Delivered again": count(repeated), Lost: count(lost) })),
    columns(
      verdict(simulator, problem),
      h("div", { class: "faults" },
        muted("Try this on a test system, and keep the page visible."),
        facts(Object.fromEntries(Object.entries(FAULTS).map(([what, command]) => [what, h("code", {}, command)])))),
    ),
  ], control);
}

/** @param {Simulator} simulator @param {import("../api.js").ApiError | undefined} problem */
function verdict({ state, waiting, counts: { sent, lost } }, problem) {
  const onTheirWay = `On their way: ${plural(waiting, "reading")}.${waiting >= MAX_PENDING ? " The devices have no room for more, and have paused." : ""}`;
  if (lost > 0) return notice("bad", `${plural(lost, "reading")} lost`, "The server confirmed them, and delivered later ones in their place. Was the backlog skipped, or has it expired?");
  if (problem) return problemNotice(problem, `The devices send again what is not confirmed. ${onTheirWay}`);
  if (state === "running" && sent === 0) return notice("", "Starting", "The devices wait for the subscription.");
  if (state !== "ended") return notice("good", state === "running" ? "Nothing is lost so far" : "Waiting for the last readings", onTheirWay);
  if (sent === 0) return notice("warn", "Stopped early", "No reading was sent.");
  if (waiting > 0) return notice("warn", "Stopped early", `The outcome of ${plural(waiting, "reading")} is unknown.`);
  return notice("good", "Nothing was lost", `Each of the ${plural(sent, "reading")} was confirmed by the server, and was shown once.`);
}

/** @param {Fleet} fleet @param {number} now @param {number} others @param {import("../api.js").Topic} topic @param {boolean} maySimulate */
function devicesCard({ devices }, now, others, topic, maySimulate) {
  const names = [...devices.keys()].sort(BY_NAME.compare);
  const cell = (/** @type {import("../iot/fleet.js").Device} */ { last: { station, pm25, no2, temperature }, seenAt, alarmAt }) => {
    const [isOffline, hasAlarm] = [now - seenAt >= RECENT_MS, now - alarmAt < RECENT_MS];
    const details = [no2 !== undefined && `NO₂ ${unlessMasked("no2", rate(no2))}`, temperature !== undefined && `${unlessMasked("temperature", rate(temperature))} °C`].filter(Boolean).join(" · ");
    const name = unlessMasked("station", station);
    return h("li", { class: isOffline ? "offline" : hasAlarm && "bad" },
      h("bdi", { title: name }, name), h("strong", {}, unlessMasked("pm25", Math.abs(pm25) < 1000 ? pm25.toFixed(1) : rate(pm25))),
      isOffline ? badge("offline") : hasAlarm ? badge("alarm", "bad") : h("small", {}, details));
  };
  const example = `hulse client produce ${topic.local === "readings" ? "readings" : "TOPIC"} -n 10 -r 1 \\\n  -s ';' -m '{"station": "roof", "pm25": 12.5}'`;
  return card("Last values", [
    names.length === 0
      ? empty("No readings yet", `${maySimulate ? "Start the simulator, run" : "Run"} examples/iot, or publish a reading yourself.`, example)
      : h("ul", { class: "devices" }, names.slice(0, MAX_SHOWN_DEVICES).map((name) => cell(/** @type {import("../iot/fleet.js").Device} */ (devices.get(name))))),
    names.length > MAX_SHOWN_DEVICES && muted(`The first ${MAX_SHOWN_DEVICES} devices are shown.`),
    others > 0 && muted(`Left out: ${plural(others, "message")} without a station and its pm25 in JSON.`),
  ], names.length > 0 && muted("PM2.5 in µg/m³ from ", topicLink(topic.name)));
}

/** @param {Fleet} fleet @param {number} factor */
function alarmsCard({ alarms }, factor) {
  return card("Alarms", [
    muted(`PM2.5 is more than ${factor} times the median of the device's last ${USUAL_READINGS} readings.`),
    table([
      text("Time", ({ time }) => h("time", {}, clock(time))),
      text("Device", ({ station }) => h("span", { class: "line" }, unlessMasked("station", station))),
      number("PM2.5", ({ pm25 }) => unlessMasked("pm25", rate(pm25))),
      number("Usual", ({ usual }) => unlessMasked("pm25", rate(usual))),
    ], alarms, empty("No alarm", "The latest hits of the rule appear here.")),
  ]);
}
