// Percentiles of the last minute, from successive readings of a histogram that only grows.

/** @typedef {{buckets: [number, number][], count: number}} Histogram Upper bounds in seconds, with the count up to each. */

const WINDOW_MS = 60_000;

export class RecentLatency {
  /** @type {(Histogram & {time: number})[]} */
  #readings = [];

  /** @param {Histogram} histogram */
  add(histogram, time = Date.now()) {
    const last = this.#readings.at(-1);
    // The counts of a namespace are gone when its last topic is unloaded.
    const hasShrunk = last && (histogram.count < last.count || last.buckets.some(([, upTo], index) => upTo > (histogram.buckets[index]?.[1] ?? 0)));
    this.#readings = [...(hasShrunk ? [] : this.#readings.filter((one) => time - one.time <= WINDOW_MS)), { ...histogram, time }];
  }

  /** The bound of the bucket that holds the 99th percentile, as text. */
  p99() {
    const [first, last] = [this.#readings[0], this.#readings[this.#readings.length - 1]];
    const total = last ? last.count - first.count : 0;
    if (total === 0) return "–";
    const bucket = last.buckets.find(([, upTo], index) => upTo - (first.buckets[index]?.[1] ?? 0) >= total * 0.99);
    const [seconds] = bucket ?? last.buckets[last.buckets.length - 1];
    return `${bucket ? "≤" : ">"} ${seconds < 1 ? `${seconds * 1000} ms` : `${seconds} s`}`;
  }
}
