// Numbers, sizes, times and commands as text.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

/** @param {number} value */
export const count = (value) => whole.format(value);

/** @param {number} value */
export const rate = (value) => (value >= 10 && value < 10_000 ? whole : short).format(value);

/** @param {number} value @param {string} noun */
export const plural = (value, noun) => `${count(value)} ${value === 1 ? noun : `${noun.replace(/ry$/, "rie")}s`}`;

/** @param {number} value */
export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  const scaled = value / 1024 ** power;
  return `${scaled.toFixed(power > 0 && scaled < 100 ? 1 : 0)} ${units[power]}`;
}

/** As in Pulsar, `storageSize` leaves out the compacted ledger. @param {{storageSize: number, compactedStorageSize?: number}} stats */
export const storedBytes = (stats) => bytes(stats.storageSize + (stats.compactedStorageSize ?? 0));

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 120) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** @param {number} unixMs 0 means never. */
export const ago = (unixMs) => (unixMs > 0 ? `${duration((Date.now() - unixMs) / 1000)} ago` : "never");

/** A time as `YYYY-MM-DD HH:MM:SS`. @param {number | string} when @param {string} [timeZone] By default the browser's. */
export const dateTime = (when, timeZone) => new Date(when).toLocaleString("sv", { timeZone });

/** The Unix milliseconds at which the clocks of a zone show a time. @param {string} local As a date field gives it. @param {string} timeZone */
export function instantOf(local, timeZone) {
  const offsetAt = (/** @type {number} */ unixMs) => Date.parse(`${dateTime(unixMs, timeZone).replace(" ", "T")}Z`) - Math.floor(unixMs / 1000) * 1000;
  const asUtc = Date.parse(`${local}Z`);
  // Browsers take 31 February for a day in March.
  if (Number.isNaN(asUtc) || !new Date(asUtc).toISOString().startsWith(local.slice(0, 10))) throw new Error(`"${local}" is not a time such as 2030-12-31T23:59:00.`);
  // The second step corrects the first near a change of daylight saving time.
  return asUtc - offsetAt(asUtc - offsetAt(asUtc));
}

/** A word of a shell command, quoted if necessary. @param {string} word */
export const shellWord = (word) => (/^[\w:/.=-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** @param {number} unixMs */
export const clock = (unixMs) => new Date(unixMs).toLocaleTimeString("sv");

/** What the limits of a tenant count. @type {Record<string, string>} */
export const LIMITS = {
  storageBytes: "Stored bytes",
  publishRateInMsgs: "Published messages/s",
  publishRateInBytes: "Published bytes/s",
  dispatchRateInMsgs: "Dispatched messages/s",
  dispatchRateInBytes: "Dispatched bytes/s",
  connections: "Connections",
  topics: "Topics and partitions",
};
