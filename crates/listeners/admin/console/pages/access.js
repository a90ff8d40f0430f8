// The roles that may use a namespace.

import { get, getIfAvailable, namespacePath, request, segment, someNamespaces } from "../api.js";
import { ask } from "../dialog.js";
import { badge, card, changeButton, changeColumn, checkbox, empty, facts, heading, input, linkForm, muted, namespaceInput, notice, row, table, text } from "../ui.js";

const ACTIONS = ["produce", "consume", "functions", "sources", "sinks", "packages"];

/** @param {import("../ui.js").View} view */
export async function access(view) {
  const namespace = view.param("namespace", "public/default");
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
  const [list, suggestions, configuration, tenant] = await Promise.all([
    listing, someNamespaces(), getIfAvailable("brokers/configuration/runtime"), getIfAvailable(`tenants/${segment(namespace.split("/")[0])}`),
  ]);
  return [
    heading("Access"),
    String(configuration?.authorizationEnabled) === "false" && notice("warn", "Authorization is off", "Permissions are stored, but have no effect until authorizationEnabled=true."),
    linkForm(view, "Show", {}, namespaceInput(namespace, suggestions)),
    list,
    tenant && card("Roles that may do everything here", facts({
      "Tenant admins": tenant.adminRoles?.join(", ") || "none",
      "Super-users": configuration ? configuration.superUserRoles || "none" : undefined,
    })),
  ];
}
