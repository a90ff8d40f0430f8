// Requests to the REST API of the server that served the page, in the user's session.

/** @typedef {any} Json A value in one of the formats of Pulsar's REST API. */

const SESSION = "hulse.session";
const RENEWAL = "hulse.renewal";

/** The page's half of the session. The other is a cookie that scripts cannot read, and neither is of use alone. */
export const session = {
  csrf: () => localStorage.getItem(SESSION),
  /** Sends a token, or the password of a user, once. The page does not keep it. @param {string} secret @param {string} [user] */
  async start(secret, user) {
    const Authorization = user ? `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${secret}`)))}` : `Bearer ${secret}`;
    // Naming the method keeps invalid credentials from getting the anonymous role.
    const response = await request("POST", "console/session", undefined, { Authorization, "X-Pulsar-Auth-Method-Name": user ? "basic" : "token" });
    const { csrf } = await response.json();
    session.forget();
    localStorage.setItem(SESSION, csrf);
  },
  /** Keeps a session whose token comes from the OpenID Connect provider. @param {{csrf: string, renewal: string | null, lifetimeMs: number}} granted */
  keep({ csrf, renewal, lifetimeMs }) {
    localStorage.setItem(SESSION, csrf);
    localStorage.setItem(RENEWAL, JSON.stringify(renewal && { renewal, due: Date.now() + lifetimeMs * 0.75, end: Date.now() + lifetimeMs }));
  },
  /** Gets a new token if the provider's is about to expire. A refresh token may be valid only once, so tabs take turns. */
  async renewIfDue() {
    if (dueRenewal()) await (renewing ??= (navigator.locks?.request(RENEWAL, renew) ?? renew()).finally(() => (renewing = null)));
  },
  /** Also ends the session if the server cannot be asked to delete the cookie. */
  end: () => request("DELETE", "console/session").catch(() => null).then(session.forget),
  forget: () => [RENEWAL, SESSION].forEach((key) => localStorage.removeItem(key)),
  /** @param {() => void} listener Is called when another tab signs in or out. */
  onChange: (listener) => addEventListener("storage", ({ key, oldValue, newValue }) => key === SESSION && !(oldValue && newValue) && listener()),
};

/** @type {Promise<unknown> | null} */
let renewing = null;

function dueRenewal() {
  const kept = JSON.parse(localStorage.getItem(RENEWAL) ?? "null");
  return kept && Date.now() >= kept.due ? kept : null;
}

async function renew() {
  const kept = dueRenewal();
  if (!kept) return;
  const outcome = await openIdStep("renew", { "X-Hulse-Renewal": kept.renewal }).catch((error) => error);
  // Another tab may have signed out or renewed meanwhile.
  if (dueRenewal()?.renewal !== kept.renewal) return;
  if (!(outcome instanceof Error)) session.keep(outcome);
  else if (outcome instanceof ApiError && outcome.kind === "denied") localStorage.removeItem(RENEWAL);
  else if (Date.now() >= kept.end) throw outcome;
}

/** One step of signing in with OpenID Connect. @param {string} step @param {Record<string, string>} [headers] @returns {Promise<Json>} */
export const openIdStep = async (step, headers) =>
  (await request("GET", `/console/openid/${step}`, undefined, { "X-Hulse-CSRF": "none", "X-Hulse-Origin": location.origin, ...headers })).json();

/** What the server offers. The frame asks once, before the first page. */
export const server = { isKnown: false, readOnly: false, sql: false, hidesPayloads: false, maskedFields: "", broker: "", cluster: "", protocols: /** @type {string[]} */ ([]), persistence: /** @type {Json} */ ({}) };

/** Who the user is. The frame asks with `learnWhoAmI`, before the first page. */
export const me = {
  /** The tenants that it administers, unless it is a super-user. @type {string[]} */
  tenants: [],
  /** Whether it may look at the whole cluster. */
  monitor: true,
  /** The namespace of its short names. */
  home: "public/default",
  /** The namespace at which the pages begin. */
  namespace: "public/default",
};

export async function learnWhoAmI() {
  // A broker of an earlier release does not tell.
  const { home, superuser = true, monitor = true, tenants = [], rights = {} } = (await getIfAvailable("whoami")) ?? {};
  const own = superuser ? [] : tenants;
  const listed = own.length > 0 && !home ? (await getIfAvailable(`namespaces/${segment(own[0])}`)) ?? [] : Object.keys(rights);
  const usual = `${own[0] ?? "public"}/default`;
  // The brokers keep namespaces such as `__kafka` for themselves.
  const first = (monitor && own.length === 0) || listed.includes(usual) ? usual : (listed.find((/** @type {string} */ name) => !name.includes("/__")) ?? usual);
  Object.assign(me, { tenants: own, monitor, home: home ?? "public/default", namespace: home ?? first });
}

export class ApiError extends Error {
  /**
   * @param {"unreachable" | "unavailable" | "unauthenticated" | "denied" | "elsewhere" | "missing" | "refused"} kind
   * @param {string} reason
   */
  constructor(kind, reason) {
    super(reason);
    this.kind = kind;
  }
}

/**
 * Sends a request, and throws an `ApiError` unless it succeeds.
 * @param {string} method
 * @param {string} path Absolute, or relative to `/admin/v2/`.
 * @param {Json | FormData | Blob} [body] A blob has JSON.
 * @param {Record<string, string>} [moreHeaders]
 */
export async function request(method, path, body, moreHeaders) {
  // A browser resolves these segments, so the request would reach another resource.
  if (/(^|\/)\.\.?(\/|\?|$)/.test(path)) throw new ApiError("refused", "A browser cannot address the names . and ..");
  if (dueRenewal() && !path.startsWith("/console/")) await session.renewIfDue();
  const headers = new Headers({ "X-Hulse-CSRF": session.csrf() ?? "none", ...moreHeaders });
  // The server refuses a POST that looks like the form of another site, which a reverse proxy could make of this one.
  const isForm = body instanceof FormData;
  if (method !== "GET" && !isForm) headers.set("Content-Type", "application/json");
  const response = await fetch(path.startsWith("/") ? path : `/admin/v2/${path}`, {
    method,
    headers,
    body: isForm || body instanceof Blob ? body : jsonText(body),
    cache: "no-store",
    redirect: "manual",
    // Under the page's own policy, a browser may send `Origin: null`.
    referrerPolicy: "same-origin",
    // A page may have to delete something while its tab is being closed.
    keepalive: method === "DELETE",
    signal: method === "GET" ? AbortSignal.timeout(30_000) : null,
  }).catch(() => {
    const outcome = method === "GET" ? "" : " The change may or may not have been made.";
    throw new ApiError("unreachable", `The server does not answer.${outcome}`);
  });
  if (response.ok) return response;
  if (response.type === "opaqueredirect") throw new ApiError("elsewhere", "Another broker serves this request.");
  const { status } = response;
  // The schema registry gives its reason in Confluent's format.
  const reason = await response.json().then((json) => json?.reason ?? (json?.error_code && json.message), () => undefined);
  // Failed authentication is an HTML page, or the proxy's fixed text. A missing permission can also be 401, with another reason.
  if (status === 401 && (!reason || reason === "Authentication required")) throw new ApiError("unauthenticated", "The token is not valid, or it has expired.");
  const kind = status === 401 || status === 403 ? "denied" : status === 404 ? "missing" : status === 503 ? "unavailable" : "refused";
  throw new ApiError(kind, reason ?? `The server responded with status ${status}.`);
}

/** Returns the JSON at a path, or `null` if the response is empty. @param {string} path @param {(text: string) => Json} [parse] @returns {Promise<Json>} */
export async function get(path, parse = JSON.parse) {
  const text = await (await request("GET", path)).text();
  return text ? parse(text) : null;
}

/** Like `get`, for settings: see `numberOf`. @param {string} path */
export const getExact = (path) => get(path, parseExact);

/** An integer that a number would round becomes a `bigint`. @param {string} text */
export const numberOf = (text) => (/^-?\d+$/.test(text) && !Number.isSafeInteger(Number(text)) ? BigInt(text) : Number(text));

/** Parses JSON with `numberOf`. @param {string} text @returns {Json} */
export const parseExact = (text) =>
  JSON.parse(text, (_, value, /** @type {Json} */ context = {}) => (typeof value === "number" && context.source ? numberOf(context.source) : value));

/** The inverse of `parseExact`. @param {Json} value */
export const jsonText = (value) => JSON.stringify(value, (_, one) => (typeof one === "bigint" ? /** @type {Json} */ (JSON).rawJSON(String(one)) : one));

/** Like `get`, but gives `null` if the server declines, for the parts that a page can do without. @param {string} path */
export function getIfAvailable(path) {
  return get(path).catch((error) => {
    if (error instanceof ApiError && error.kind !== "unreachable" && error.kind !== "unauthenticated") return null;
    throw error;
  });
}

export const segment = encodeURIComponent;

/** @param {string} namespace */
export const namespacePath = (namespace) => namespace.split("/").map(segment).join("/");

/** One page of the topics of a namespace, of `all`, or with an empty name of those that the brokers have loaded.
 * @param {string} namespace @param {Record<string, string>} query */
export function topicList(namespace, query) {
  return get(`topic-list${namespace && `/${namespacePath(namespace)}`}?${new URLSearchParams({ ...query, cluster: "true" })}`);
}

/** @typedef {ReturnType<typeof parseTopic>} Topic */

/** Completes a topic name as clients do. @param {string} name */
export const fullTopicName = (name) => (name.includes("://") ? name : `persistent://${name.includes("/") ? "" : "public/default/"}${name}`);

/** Encodes a name as the listeners of MQTT and AMQP do. @param {string} name */
const encoded = (name) => String(new URLSearchParams({ "": name })).slice(1);

/** The name under which a topic is stored: `plant/1` is `plant%2F1`. @param {string} local */
export const storedName = (local) => (local.includes("/") ? encoded(local) : local);

/** The inverse of `storedName`. @param {string} local */
function knownName(local) {
  const decoded = new URLSearchParams(`=${local}`).get("") ?? local;
  return storedName(decoded) === local ? decoded : local;
}

/** A full topic name as it is shown. @param {string} name */
export const shortName = (name) => name.replace(/[^/]+$/, knownName).replace(/^persistent:\/\//, "");

/** The topic that a user means. `a/b/c` is a name in `namespace` if that has such a topic, and otherwise `c` in `a/b`. @param {string} name */
export async function typedTopic(name, namespace = me.home) {
  if (name.startsWith("segment://")) return parseTopic(name);
  const [, domain, named, local] = /^([\w-]+:\/\/)?([^/]+\/[^/]+)\/(.+)$/s.exec(name) ?? [];
  const near = parseTopic(`persistent://${namespace}/${storedName(name)}`);
  if (!named || (!domain && (await getIfAvailable(`${near.path}/partitions`)))) return near;
  return parseTopic(`${domain ?? "persistent://"}${named}/${storedName(local)}`);
}

/** Splits a full topic name. `local` is the last part as its users know it. @param {string} name */
export function parseTopic(name) {
  const parts = /^(persistent|non-persistent|segment):\/\/([^/]+\/[^/]+)\/(.+)$/s.exec(name);
  if (!parts) throw new Error(`"${name}" is not a topic name such as persistent://tenant/namespace/topic.`);
  const [, domain, namespace, local] = parts;
  const schemaPath = `schemas/${namespacePath(namespace)}/${segment(local.replace(domain === "segment" ? /\/[^/]+$/ : /-partition-\d+$/, ""))}/schema`;
  const path = `${domain}/${namespacePath(namespace)}/${segment(local)}`;
  return { name, namespace, local: knownName(local), path, schemaPath, isPersistent: domain !== "non-persistent" };
}

/** @param {Topic} whole @param {number | string} index */
export const partitionOf = (whole, index) => parseTopic(`${whole.name}-partition-${index}`);

/** The classic name of the topic of a partition or segment, or else the topic itself. @param {Topic} topic */
export const wholeTopic = (topic) => parseTopic(topic.name.replace(/-partition-\d+$/, "").replace(/^segment(.+)\/[^/]+$/, "persistent$1"));

/** The server decodes a subscription's name twice, as Pulsar does. @param {Topic} topic @param {string} name */
export function subscriptionPath(topic, name) {
  return `${topic.path}/subscription/${segment(segment(name).replaceAll(".", "%2E"))}`;
}

/** The number of partitions, which is 0 for a topic that is not partitioned. @param {Topic} topic @returns {Promise<number>} */
export const partitionCount = async (topic) => (await get(`${topic.path}/partitions`)).partitions;

/** Namespaces whose topics the user may list, as suggestions. @returns {Promise<string[]>} */
export const someNamespaces = async () => ((await getIfAvailable("topic-list/namespaces")) ?? []).slice(0, 200);

/** The ledgers of a topic, oldest first. The statistics leave out the figures of the open one. @param {Json} internal @returns {Json[]} */
export function ledgersOf(internal) {
  const [lastLedger, lastEntry] = internal.lastConfirmedEntry.split(":").map(Number);
  return internal.ledgers.map((/** @type {Json} */ ledger) =>
    ledger.ledgerId === lastLedger ? { ...ledger, entries: lastEntry + 1, size: ledger.size || internal.currentLedgerSize } : ledger);
}
