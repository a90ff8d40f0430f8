// Tenants with their namespaces, and one namespace with its policies.

import { allowed, mayOperate } from "../allowed.js";
import { get, getIfAvailable, me, namespacePath, request, segment, someNamespaces } from "../api.js";
import { ask, askDestructive } from "../dialog.js";
import { LIMITS, bytes, count, duration, plural } from "../format.js";
import { differences, policies } from "../policies.js";
import { badge, card, changeButton, columns, empty, facts, h, heading, href, input, link, linkForm, muted, namespaceInput, notice, number, table, tabs, text } from "../ui.js";

const PAGE = 24;

/** @param {string} list */
const split = (list) => list.split(",").map((one) => one.trim()).filter(Boolean);

/** @param {import("../ui.js").View} view */
export async function tenants(view) {
  const mayChange = await mayOperate();
  const list = await view.live(async () => {
    /** @type {string[]} */
    const names = (me.monitor || me.tenants.length === 0 ? await get("tenants") : me.tenants).filter((/** @type {string} */ name) => name.includes(view.param("filter"))).sort();
    if (names.length === 0) return empty("No tenants", "A tenant groups the namespaces of one team or application.");
    const cards = await Promise.all(names.slice(0, PAGE).map((name) => tenantCard(name, mayChange || me.tenants.includes(name))));
    return [columns(cards), names.length > PAGE && muted(`${PAGE} of ${plural(names.length, "tenant")} are shown. Filter to find the others.`)];
  }, Infinity);
  const clusters = await get("clusters");
  const create = () => ask("Create tenant", "Create", [
    input("Name", "name", { required: true }),
    input("Admin roles, separated by commas", "roles"),
    input("Allowed clusters, separated by commas", "clusters", { value: clusters.join(", "), required: true }),
  ], async (values) => {
    await request("PUT", `tenants/${segment(values.name)}`, { adminRoles: split(values.roles), allowedClusters: split(values.clusters) });
    return `${values.name} is created.`;
  });
  return [
    heading("Tenants", [], mayChange && changeButton("Create tenant", create, "primary")),
    linkForm(view, "Show", {}, input("Name contains", "filter", { type: "search", value: view.param("filter") })),
    list,
  ];
}

/** @param {string} tenant @param {boolean} mayChange */
export async function tenantCard(tenant, mayChange) {
  const [info, namespaces, usage] = await Promise.all([
    get(`tenants/${segment(tenant)}`), get(`namespaces/${segment(tenant)}`), getIfAvailable(`tenants/${segment(tenant)}/usage`),
  ]);
  const { publishBufferBytes: buffer, ...limits } = usage ?? {};
  const create = () => ask(`Create namespace in ${tenant}`, "Create", [input("Name", "name", { required: true })], async ({ name }) => {
    await request("PUT", `namespaces/${segment(tenant)}/${segment(name)}`);
    return `${tenant}/${name} is created.`;
  });
  const remove = () => askDestructive("Delete tenant", tenant, "The tenant and its users will be deleted.", [], async () => {
    await request("DELETE", `tenants/${segment(tenant)}`);
    return `${tenant} is deleted.`;
  });
  return card(tenant, [
    facts({ "Admin roles": info.adminRoles?.join(", ") || "none", Clusters: info.allowedClusters.join(", "), "Publish buffer": bufferUse(buffer) }),
    limitsTable(limits),
    table([
      text("Namespace", (name) => link(name, "namespace", { namespace: name })),
      number("Contents", (name) => link("Topics", "topics", { namespace: name })),
    ], namespaces, muted("No namespaces yet.")),
  ], mayChange && link("Users", "access", { namespace: namespaces[0] ?? `${tenant}/default`, tab: "users" }), mayChange && namespaces.length === 0 && changeButton("Delete", remove, "danger"), mayChange && changeButton("Create namespace", create));
}

/** @param {{used: number, isReached: boolean, waitedSeconds: number} | undefined} buffer */
function bufferUse(buffer) {
  if (!buffer) return "unknown";
  const figures = `${bytes(buffer.used)} in use${buffer.waitedSeconds >= 1 ? `, waited ${duration(buffer.waitedSeconds)}` : ""}`;
  return buffer.isReached ? h("span", {}, badge("publishers wait", "warn"), ` ${figures}`) : figures;
}

/** @param {Record<string, {limit: number, used: number | null, isReached: boolean}>} usage */
function limitsTable(usage) {
  const rows = Object.entries(usage).map(([resource, one]) => ({ resource, show: resource.endsWith("Bytes") ? bytes : count, ...one }));
  return table([
    text("Limit on", ({ resource }) => LIMITS[resource] ?? resource),
    number("Used", ({ used, show }) => (used === null ? "counting" : show(used))),
    number("Limit", ({ limit, show }) => show(limit)),
    text("Clients", ({ resource, isReached }) => (isReached ? badge(resource.includes("Rate") ? "wait" : "refused", "warn") : "served")),
  ], rows);
}

/** @param {import("../ui.js").View} view */
export async function namespace(view) {
  const name = view.param("namespace");
  const path = `namespaces/${namespacePath(name)}`;
  const [stored, list, may] = await Promise.all([
    get(path), view.param("tab") === "compare" ? comparison(view, name) : policies(view, name), allowed({ listTenants: "GET tenants", remove: `DELETE ${path}` }),
  ]);
  const remove = () => askDestructive("Delete namespace", name, "Its policies and permissions will be deleted. It must have no topics.", [], async () => {
    await request("DELETE", path);
    location.hash = href("tenants");
    return `${name} is deleted.`;
  });
  const go = (/** @type {string} */ title, /** @type {string} */ page) => h("a", { class: "button", href: href(page, { namespace: name }) }, title);
  return [
    heading(name, may.listTenants || me.tenants.length > 0 ? [link("Tenants", "tenants")] : [], go("Topics", "topics"), go("Functions", "functions"), go("Access", "access"), may.remove && changeButton("Delete", remove, "danger")),
    card("Placement", facts({ Clusters: stored.replication_clusters.join(", "), Bundles: stored.bundles?.numBundles })),
    tabs(view, { "": "Policies", compare: "Compare" }),
    list,
  ];
}

/** @param {import("../ui.js").View} view @param {string} name */
async function comparison(view, name) {
  const other = view.param("other");
  const suggestions = (await someNamespaces()).filter((one) => one !== name);
  const found = other && (await differences([name, other]).catch((error) => {
    if (error.kind !== "denied" && error.kind !== "missing") throw error;
    return notice("warn", `${other} cannot be read`, error.message);
  }));
  return [linkForm(view, "Show", {}, namespaceInput(other, suggestions, "Compare with", "other")), found];
}
