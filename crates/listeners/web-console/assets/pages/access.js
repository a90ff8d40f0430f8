// The roles that may use a namespace, and their tokens.

import { get, getIfAvailable, me, namespacePath, request, segment, server, someNamespaces } from "../api.js";
import { ask, show } from "../dialog.js";
import { dateTime, duration } from "../format.js";
import { badge, button, card, changeButton, changeColumn, checkbox, copyButton, empty, facts, h, heading, input, linkForm, muted, namespaceInput, notice, row, select, table, tabs, text } from "../ui.js";
import { acls } from "./acls.js";
import { users } from "./users.js";

const ACTIONS = ["produce", "consume", "functions", "sources", "sinks", "packages"];

/** In seconds: an hour, a day, a week, 30 days and a year. */
const LIFETIMES = [3600, 86_400, 604_800, 2_592_000, 31_536_000];

/** @param {import("../ui.js").View} view */
export async function access(view) {
  const namespace = view.param("namespace", me.namespace);
  const hasAcls = server.protocols.includes("Kafka");
  const tenant = await getIfAvailable(`tenants/${segment(namespace.split("/")[0])}`);
  const sections = (Boolean(tenant) || hasAcls) && tabs(view, { "": "Permissions", ...(tenant && { users: "Users" }), ...(hasAcls && { acls: "Kafka ACLs" }) });
  const section = view.param("tab") === "users" ? users : hasAcls && view.param("tab") === "acls" && acls;
  if (section) {
    const filter = input("Role or name contains", "filter", { type: "search", value: view.param("filter") });
    return [heading("Access"), linkForm(view, "Show", {}, namespaceInput(namespace, await someNamespaces()), filter), sections, await section(view, namespace)];
  }
  const path = `namespaces/${namespacePath(namespace)}/permissions`;
  /** @param {string} role @param {string[]} granted */
  const grant = (role, granted) => ask(`Permissions in ${namespace}`, "Save", [
    input("Role", "role", { value: role, required: true, readonly: role !== "" }),
    row(ACTIONS.map((action) => checkbox(action, action, granted.includes(action)))),
  ], async (values) => {
    const actions = ACTIONS.filter((action) => action in values);
    if (actions.length === 0) throw new Error("Choose at least one action.");
    await request("POST", `${path}/${segment(values.role)}`, actions);
    return `The permissions of ${values.role} are saved.`;
  });
  /** @param {string} role */
  const revoke = (role) => ask(`Revoke ${role}`, "Revoke", [muted("Clients that need these permissions are disconnected.")], async () => {
    await request("DELETE", `${path}/${segment(role)}`);
    return `The permissions of ${role} are revoked.`;
  });
  const listing = view.live(async () => card(`Roles in ${namespace}`, table([
    text("Role", ([role]) => role),
    text("May", ([, actions]) => actions.map((/** @type {string} */ action) => [badge(action), " "])),
    ...changeColumn(([role, actions]) => row(changeButton("Edit", () => grant(role, actions)), changeButton("Revoke", () => revoke(role), "danger"))),
  ], Object.entries(await get(path)).sort(), empty("No role has a permission on this namespace", "Grant a role the right to produce or consume.")),
  changeButton("Grant", () => grant("", ["consume"]), "primary")), Infinity).catch((error) => {
    if (error.kind !== "denied" && error.kind !== "missing") throw error;
    return notice("warn", "The permissions cannot be listed", error.message);
  });
  const [list, suggestions, configuration] = await Promise.all([listing, someNamespaces(), getIfAvailable("brokers/configuration/runtime")]);
  return [
    heading("Access"),
    String(configuration?.authorizationEnabled) === "false" && notice("warn", "Authorization is off", "Permissions are stored, but have no effect until authorizationEnabled=true."),
    linkForm(view, "Show", {}, namespaceInput(namespace, suggestions)),
    sections,
    list,
    tenant && card("Roles that may do everything here", facts({
      "Tenant admins": tenant.adminRoles?.join(", ") || "none",
      "Super-users": configuration ? configuration.superUserRoles || "none" : undefined,
    })),
    configuration && tokens(configuration),
  ];
}

/** @param {import("../api.js").Json} configuration */
function tokens(configuration) {
  const maxSeconds = Number(configuration.consoleJwtMaxSeconds);
  if (maxSeconds > 0) {
    return card("Tokens", muted(`A client signs in with the token of its role. The broker creates tokens that last up to ${duration(maxSeconds)}.`),
      changeButton("Create token", () => createToken(maxSeconds)));
  }
  const key = configuration.tokenPublicKey && !configuration.tokenSecretKey ? "--private-key file:///path/to/private.key" : "--secret-key file:///path/to/secret.key";
  return card("Tokens", [
    muted("This broker creates no tokens (consoleJwtMaxSeconds). Create one where the signing key is:"),
    h("pre", {}, `hulse tokens create ${key} --subject ROLE --expiry-time 30d`),
  ]);
}

/** @param {number} maxSeconds */
function createToken(maxSeconds) {
  const choices = [...LIFETIMES.filter((seconds) => seconds < maxSeconds), maxSeconds];
  ask("Create token", "Create", [
    input("Role", "role", { required: true }),
    select("Valid for", "seconds", String(choices[0]), Object.fromEntries(choices.map((seconds) => [seconds, duration(seconds)]))),
    muted("To revoke it before it expires, use the tab Users."),
  ], async ({ role, seconds }) => {
    const { token, expires } = await (await request("POST", `tokens/${segment(role)}?seconds=${seconds}`)).json();
    const shown = h("pre", {}, token);
    // This waits until the form is closed, so that the focus returns to the page afterwards.
    setTimeout(() => show(`Token of ${role}`, (close) => [
      muted(`It is shown only now, and is valid until ${dateTime(expires)}.`), shown, row(copyButton("Copy", shown), button("Close", close)),
    ]));
    return "The token is created.";
  });
}
