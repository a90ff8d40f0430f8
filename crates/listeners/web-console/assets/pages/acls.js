// Kafka's ACLs on a namespace, and on the groups and transactional ids of its tenant.

import { allowed } from "../allowed.js";
import { get, namespacePath, request } from "../api.js";
import { ask } from "../dialog.js";
import { plural } from "../format.js";
import { badge, card, changeButton, changeColumn, checkbox, empty, h, input, muted, notice, select, table, text } from "../ui.js";

/** @typedef {{resource: string, name: string, isPrefix: boolean, role: string, host: string, operation: string, allows: boolean}} Acl */

/** @type {Record<string, string>} */
const RESOURCES = { Topic: "Topic", Group: "Group", TransactionalId: "Transactional id", Cluster: "Cluster" };
const OPERATIONS = ["Read", "Write", "Describe", "Create", "Delete", "Alter", "DescribeConfigs", "AlterConfigs", "IdempotentWrite", "All"];

/** @param {import("../ui.js").View} view @param {string} namespace */
export async function acls(view, namespace) {
  const filter = view.param("filter").toLowerCase();
  const path = (more = {}) => `kafka/acls?${new URLSearchParams({ namespace, ...more })}`;
  const grant = `namespaces/${namespacePath(namespace)}/permissions/role`;
  const may = await allowed({ add: `POST ${grant}`, remove: `DELETE ${grant}` });
  const add = () => ask(`Add an ACL in ${namespace}`, "Add", [
    input("Role, or * for all", "role", { required: true }),
    select("Permission", "allows", "true", { true: "Allow", false: "Deny" }),
    select("Operation", "operation", "Read", Object.fromEntries(OPERATIONS.map((one) => [one, one]))),
    select("Resource", "resource", "Topic", RESOURCES),
    input("Name, or * for all", "name", { required: true, placeholder: "The cluster's is kafka-cluster" }),
    checkbox("The name is a prefix", "isPrefix"),
    input("IP address, or * for all", "host", { required: true, value: "*" }),
    muted("Once an ACL allows something on a group or transactional id, all other roles except tenant admins need an ACL for it too."),
  ], async (values) => {
    await request("PUT", path({ ...values, isPrefix: "isPrefix" in values }));
    return "The ACL is added.";
  });
  const remove = (/** @type {Acl} */ acl) => ask("Remove ACL", "Remove", [
    muted(`It ${acl.allows ? "allows" : "denies"} ${acl.role} the operation ${acl.operation} on: ${RESOURCES[acl.resource]} ${acl.name}${acl.isPrefix ? " (prefix)" : ""}.`),
    acl.allows && muted("If it is stored as the permission produce or consume, clients of all protocols lose that."),
  ], async () => {
    await request("DELETE", path(acl));
    return "The ACL is removed.";
  });
  return view.live(async () => {
    /** @type {Acl[]} */
    const all = await get(path());
    const found = all.filter(({ role, name }) => [role, name].some((one) => one.toLowerCase().includes(filter)));
    return card(`${plural(found.length, "ACL")} in ${namespace}`, [table([
      text("Role", ({ role }) => role),
      text("Permission", ({ allows }) => (allows ? badge("Allow", "good") : badge("Deny", "bad"))),
      text("Operation", ({ operation }) => operation),
      text("Resource", ({ resource }) => RESOURCES[resource]),
      text("Name", ({ name, isPrefix }) => [h("code", {}, name), isPrefix && [" ", badge("prefix")]]),
      text("Host", ({ host }) => host),
      ...(may.remove ? changeColumn((one) => changeButton("Remove", () => remove(one), "danger")) : []),
    ], found.sort((a, b) => a.role.localeCompare(b.role)), filter ? empty("No ACL matches", "No role or name contains that text.") : empty("No ACLs", "Only tenant admins and super-users have access.")),
    muted("The permissions consume and produce are listed as Read and Write. ACLs on groups and transactional ids cover the whole tenant.")],
    may.add && changeButton("Add ACL", add, "primary"));
  }, Infinity).catch((error) => {
    if (!["denied", "missing", "refused"].includes(error.kind)) throw error;
    return notice("warn", "The ACLs cannot be listed", error.message);
  });
}
