// Simulated sensors that publish from the browser, and follow each of their readings to the screen by its sequence number.
//
// Like a real device, the simulator sends a reading again until the server has confirmed it, and never after that. So a
// confirmed reading can reach the screen only from the server's storage, where a subscription of this run keeps it.

import { ApiError, getIfAvailable, request, session, subscriptionPath } from "../api.js";
import { Channel } from "./channel.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {{name: string, usual: number, newestShownAttempt: number}} Sensor */
/**
 * A reading that is not yet both confirmed and shown.
 * @typedef {object} Pending
 * @property {number} sequence
 * @property {Sensor} sensor
 * @property {string} payload
 * @property {number} attempt Numbers all transmissions of the run. This is the reading's latest.
 * @property {boolean} isConfirmed
 * @property {boolean} isShown
 */

/** The sensors stop measuring while this many readings are pending. */
export const MAX_PENDING = 10_000;
const STEP_MS = 50;
const DELETE_AGAIN_MS = 2000;

export class Simulator {
  /** @type {"running" | "stopping" | "ended"} */
  state = "running";
  counts = { sent: 0, confirmed: 0, shown: 0, repeated: 0, lost: 0 };
  /** Delivers every message of the topic, also those of other devices. */
  subscription;
  #producer;
  #topic;
  #name = `console-simulator-${Math.random().toString(36).slice(2, 10)}`;
  #isSubscribed = false;
  /** @type {Sensor[]} */
  #sensors;
  /** By sequence number, in its order. @type {Map<number, Pending>} */
  #pending = new Map();
  /** What the producer's current socket has yet to send. @type {Pending[]} */
  #unsent = [];
  #attempts = 0;
  /** The number of readings that are due, with a fraction, as of `#steppedAt`. */
  #due = 0;
  #steppedAt = performance.now();
  #timer = setInterval(() => this.#step(), STEP_MS);

  /** @param {import("../api.js").Topic} topic @param {number} sensors Each measures once a second. @param {(frame: Json) => void} received */
  constructor(topic, sensors, received) {
    this.#topic = topic;
    const digits = String(sensors).length;
    this.#sensors = Array.from({ length: sensors }, (_, index) =>
      ({ name: `sim-${String(index + 1).padStart(digits, "0")}`, usual: 6 + ((index * 7) % 17), newestShownAttempt: 0 }));
    // This only waits for the server. The topic need not exist yet.
    const check = () => getIfAvailable("console");
    this.subscription = new Channel(`consumer/${topic.path}/${this.#name}`, { check, received, opened: () => (this.#isSubscribed = true) });
    this.#producer = new Channel(`producer/${topic.path}?sendTimeoutMillis=0`, {
      check,
      opened: () => (this.#unsent = [...this.#pending.values()].filter(({ isConfirmed }) => !isConfirmed)),
      received: (receipt) => this.#confirm(receipt),
    });
  }

  get error() {
    return this.subscription.error ?? this.#producer.error;
  }

  /** The number of readings that are not yet both confirmed and shown. */
  get waiting() {
    return this.#pending.size;
  }

  /** Counts a delivered message that is about to be drawn. Returns false for a copy of a reading that was shown before.
   * @param {Record<string, string>} properties */
  show({ simulator, sequence, attempt }) {
    if (simulator !== this.#name) return true;
    const reading = this.#pending.get(Number(sequence));
    if (!reading || reading.isShown) {
      this.counts.repeated++;
      return false;
    }
    reading.isShown = true;
    reading.sensor.newestShownAttempt = Math.max(reading.sensor.newestShownAttempt, Number(attempt));
    this.counts.shown++;
    return true;
  }

  /** Settles the readings whose fate is known, and reconnects. It is called for each refresh of the page, after `show`. */
  advance() {
    if (this.state === "ended") return;
    for (const { sequence, sensor, attempt, isConfirmed, isShown } of this.#pending.values()) {
      // The messages of a key are delivered in the order in which they were stored, so one that was overtaken will not come.
      const isLost = isConfirmed && !isShown && attempt < sensor.newestShownAttempt;
      if (isLost) this.counts.lost++;
      if (isLost || (isConfirmed && isShown)) this.#pending.delete(sequence);
    }
    if (this.state === "stopping" && this.waiting === 0) return this.end();
    this.subscription.keepOpen();
    if (this.#isSubscribed) this.#producer.keepOpen();
  }

  /** Stops measuring. The run ends when no reading is pending. */
  stop() {
    if (this.state === "running") this.state = "stopping";
  }

  /** Ends the run at once, and deletes its subscription, which would otherwise keep the topic's messages for ever. */
  end() {
    if (this.state === "ended") return;
    this.state = "ended";
    clearInterval(this.#timer);
    if (this.#isSubscribed && !this.subscription.isOpen) this.#deleteSubscription();
    this.subscription.close({ type: "unsubscribe" });
    this.#producer.close();
  }

  /** Tries again while the server is down, and in the next session if this one has ended. */
  #deleteSubscription() {
    const again = () => this.#deleteSubscription();
    const csrf = session.csrf();
    request("DELETE", `${subscriptionPath(this.#topic, this.#name)}?force=true`).catch(({ kind }) => {
      if (kind === "unreachable" || kind === "unavailable" || csrf !== session.csrf()) setTimeout(again, DELETE_AGAIN_MS);
      else if (kind === "unauthenticated" || kind === "denied") addEventListener("sessionchanged", again, { once: true });
    });
  }

  #step() {
    const now = performance.now();
    const seconds = Math.min(1, (now - this.#steppedAt) / 1000);
    this.#steppedAt = now;
    if (document.hidden || !this.#isSubscribed) return;
    for (this.#due += seconds * this.#sensors.length; this.#due >= 1; this.#due--) {
      if (this.state === "running" && this.waiting < MAX_PENDING) this.#measure();
    }
    // Without a socket, the list is made again when the next one opens.
    for (const reading of this.#unsent.splice(0)) {
      if (!this.#producer.isOpen) break;
      reading.attempt = ++this.#attempts;
      const [sequence, attempt] = [String(reading.sequence), String(reading.attempt)];
      this.#producer.send({ payload: reading.payload, key: reading.sensor.name, properties: { simulator: this.#name, sequence, attempt }, context: sequence });
    }
  }

  /** Traffic comes in waves, and now and then something burns nearby. */
  #measure() {
    const [sequence, now] = [this.counts.sent++, Date.now()];
    const sensor = this.#sensors[sequence % this.#sensors.length];
    const traffic = 0.95 + 0.3 * Math.sin(now / 60_000 + sensor.usual) + 0.1 * Math.random();
    const smoke = Math.random() < 0.2 / this.#sensors.length ? 4 + 3 * Math.random() : 1;
    const [pm25, no2, temperature] = [sensor.usual * traffic * smoke, 1.8 * sensor.usual * traffic, 16.5 + Math.random()].map((value) => Number(value.toFixed(1)));
    const payload = btoa(JSON.stringify({ station: sensor.name, measured_at: now, pm25, no2, temperature }));
    const reading = { sequence, sensor, payload, attempt: 0, isConfirmed: false, isShown: false };
    this.#pending.set(sequence, reading);
    this.#unsent.push(reading);
  }

  /** @param {Json} receipt */
  #confirm({ result, context, errorMsg }) {
    if (result !== "ok") return this.#producer.fail(new ApiError("refused", `A reading was not stored, and will be sent again: ${errorMsg}`));
    const reading = this.#pending.get(Number(context));
    if (!reading || reading.isConfirmed) return;
    reading.isConfirmed = true;
    this.counts.confirmed++;
  }
}
