// What the IoT page knows about the devices: last values, alarms, rate and latency. The format and the rule are those of examples/iot.

import { withSample } from "../chart.js";

/** @typedef {import("../chart.js").Sample} Sample */
/** @typedef {{station: string, pm25: number, no2?: number, temperature?: number, measuredAt?: number}} Reading */
/** @typedef {{last: Reading, recent: number[], seenAt: number, alarmAt: number}} Device */

/** For this long a device counts as online after a reading, and is marked after an alarm. The p99 covers the same time. */
export const RECENT_MS = 10_000;
/** The usual level of a device is the median of this many readings. */
export const USUAL_READINGS = 20;
export const MAX_DEVICES = 1000;
const MAX_ALARMS = 7;
/** A time that is further off comes from a clock that was never set, or is not in milliseconds. */
const MAX_LATENCY_MS = 86_400_000;
const MAX_NAME_CHARACTERS = 100;
const MAX_ENCODED_CHARACTERS = 64 << 10;

/** Returns nothing unless the payload is a JSON object with a `station` and its `pm25`. @param {string} base64 @returns {Reading | undefined} */
export function parseReading(base64) {
  if (base64.length > MAX_ENCODED_CHARACTERS) return undefined;
  try {
    const json = JSON.parse(new TextDecoder().decode(Uint8Array.from(atob(base64), (character) => character.charCodeAt(0))));
    const [pm25, no2, temperature, measuredAt] = [json.pm25, json.no2, json.temperature, json.measured_at].map((value) => (Number.isFinite(value) ? value : undefined));
    if (typeof json.station !== "string" || pm25 === undefined) return undefined;
    // A slice would keep the whole string in memory.
    return { station: [...json.station].slice(0, MAX_NAME_CHARACTERS).join(""), pm25, no2, temperature, measuredAt };
  } catch {
    return undefined;
  }
}

export class Fleet {
  /** By name, the longest silent first. @type {Map<string, Device>} */
  devices = new Map();
  /** The newest first. @type {{time: number, station: string, pm25: number, usual: number}[]} */
  alarms = [];
  alarmCount = 0;
  /** A sample a second of `readings` per second, and of the simulated ones that are `waiting`. @type {Sample[]} */
  rates = [];
  /** For each second with readings, the p99 in milliseconds until they were in the `browser`, and on the `screen`. @type {Sample[]} */
  latencies = [];
  /** The p99 from device to screen in milliseconds, if there were readings recently. @type {number | undefined} */
  p99;
  #second = newSecond(Date.now());
  /** @type {ReturnType<typeof newSecond>[]} */
  #recentSeconds = [];
  #factor;

  /** @param {number} factor A reading raises an alarm if it exceeds the usual level by this factor. */
  constructor(factor) {
    this.#factor = factor;
  }

  /** Adds a reading that is about to be drawn. @param {Reading} reading @param {number} arrivedAt @param {number} now */
  add(reading, arrivedAt, now) {
    const { station, pm25, measuredAt } = reading;
    const known = this.devices.get(station);
    const device = { last: reading, recent: [...(known?.recent.slice(1 - USUAL_READINGS) ?? []), pm25], seenAt: arrivedAt, alarmAt: known?.alarmAt ?? 0 };
    this.devices.delete(station);
    this.devices.set(station, device);
    if (this.devices.size > MAX_DEVICES) this.devices.delete(this.devices.keys().next().value ?? "");

    const usual = median(device.recent);
    if (usual > 0 && pm25 > this.#factor * usual) {
      device.alarmAt = now;
      this.alarmCount++;
      this.alarms = [{ time: arrivedAt, station, pm25, usual }, ...this.alarms.slice(0, MAX_ALARMS - 1)];
    }
    this.#second.readings++;
    if (measuredAt === undefined || Math.abs(now - measuredAt) > MAX_LATENCY_MS) return;
    // The clock of a device may be ahead.
    this.#second.browser.push(Math.max(0, arrivedAt - measuredAt));
    this.#second.screen.push(Math.max(0, now - measuredAt));
  }

  /** Takes a sample if a second has passed. @param {number} now @param {number} waiting */
  sample(now, waiting) {
    const second = this.#second;
    if (now >= second.start && now < second.start + 1000) return;
    this.#second = newSecond(now);
    if (now < second.start) {
      // The clock was set back.
      [this.rates, this.latencies, this.#recentSeconds] = [[], [], []];
      return;
    }
    this.rates = withSample(this.rates, { time: now, readings: (second.readings * 1000) / (now - second.start), waiting });
    const [browser, screen] = [p99(second.browser), p99(second.screen)];
    if (browser !== undefined && screen !== undefined) this.latencies = withSample(this.latencies, { time: now, browser, screen });
    this.#recentSeconds = [...this.#recentSeconds.filter(({ start }) => now - start < RECENT_MS), second];
    this.p99 = p99(this.#recentSeconds.flatMap((one) => one.screen));
  }
}

/** @param {number} start */
const newSecond = (start) => ({ start, readings: 0, browser: /** @type {number[]} */ ([]), screen: /** @type {number[]} */ ([]) });

/** @param {number[]} values */
const p99 = (values) => Float64Array.from(values).sort().at(Math.ceil(values.length * 0.99) - 1);

/** @param {number[]} values */
function median(values) {
  const sorted = Float64Array.from(values).sort();
  return (sorted[(sorted.length - 1) >> 1] + sorted[sorted.length >> 1]) / 2;
}
