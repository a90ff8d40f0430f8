// The users of a tenant, and the revocation of tokens.

import { get, getIfAvailable, request, segment } from "../api.js";
import { ask, show } from "../dialog.js";
import { button, card, changeButton, changeColumn, checkbox, copyButton, empty, h, input, muted, notice, row, table, text } from "../ui.js";

const MAX_ROWS = 200;

/** @param {import("../ui.js").View} view @param {string} namespace */
export function users(view, namespace) {
  const tenant = namespace.split("/")[0];
  const create = () => ask("Create user", "Create", [
    input("Name", "name", { required: true, value: `${tenant}-` }),
    checkbox(`Its home is ${namespace}, where it may produce and consume`, "home", true),
  ], async (values) => {
    const owner = "home" in values ? `namespace=${encodeURIComponent(namespace)}` : `tenant=${encodeURIComponent(tenant)}`;
    await showPassword(values.name, await request("PUT", `users/${segment(values.name)}?${owner}`));
    return `The user ${values.name} is created.`;
  });
  return view.live(async () => {
    // Only a superuser may list the users of all tenants.
    const all = await getIfAvailable("users");
    /** @type {import("../api.js").Json[]} */
    const listed = all ?? await get(`users?tenant=${encodeURIComponent(tenant)}`);
    const found = listed.filter((user) => (user.tenant ?? tenant) === tenant && user.name.includes(view.param("filter")));
    return card(`Users of ${tenant}`, [table([
      text("Name", (user) => user.name),
      text("Managed by", (user) => user.tenant ?? "super-users"),
      text("Passwords", (user) => String(user.passwords.length)),
      ...changeColumn(actions),
    ], found.slice(0, MAX_ROWS), empty("There is no such user", "A user's name and password work in every protocol.")),
    found.length > MAX_ROWS && muted(`These are the first ${MAX_ROWS} of ${found.length} users.`),
    ], row(all && changeButton("Revoke a token", revokeToken), changeButton("Create user", create, "primary")));
  }, Infinity).catch((error) => {
    if (error.kind !== "denied" && error.kind !== "missing") throw error;
    return notice("warn", "The users cannot be listed", error.message);
  });
}

/** @param {import("../api.js").Json} user */
function actions({ name, passwords }) {
  const path = `users/${segment(name)}`;
  const add = () => ask(`Add a password for ${name}`, "Add", [muted("The present password stays valid until you revoke it.")], async () => {
    await showPassword(name, await request("POST", `${path}/passwords`));
    return "The password is added.";
  });
  /** @param {string} label @param {string} target */
  const remove = (label, target) => changeButton(label, () => ask(`${label}: ${name}`, label, [muted("Clients that have logged in with it are disconnected.")], async () => {
    await request("DELETE", target);
    return "The credentials are revoked.";
  }), "danger");
  return row(
    changeButton("Add password", add),
    passwords.map((/** @type {{id: number}} */ { id }) => remove(`Revoke password ${id}`, `${path}/passwords/${id}`)),
    remove("Delete user", path),
  );
}

function revokeToken() {
  ask("Revoke a token", "Revoke", [input("Token", "token", { type: "password", required: true })], async ({ token }) => {
    await request("POST", "revocations", { token });
    return "The token is revoked.";
  });
}

/** @param {string} name @param {Response} response */
async function showPassword(name, response) {
  const shown = h("pre", {}, await response.json());
  // This waits until the form is closed, so that the focus returns to the page afterwards.
  setTimeout(() => show(`Password of ${name}`, (close) => [muted("It is shown only now."), shown, row(copyButton("Copy", shown), button("Close", close))]));
}
