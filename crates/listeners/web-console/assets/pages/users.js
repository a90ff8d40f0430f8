// The users of a tenant, and the revocation of tokens.

import { get, getIfAvailable, me, request, segment } from "../api.js";
import { ask, show } from "../dialog.js";
import { dateTime } from "../format.js";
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
    const all = !me.tenants.includes(tenant) && (await getIfAvailable("users"));
    /** @type {import("../api.js").Json[]} */
    const listed = all || await get(`users?tenant=${encodeURIComponent(tenant)}`);
    const found = listed.filter((user) => (user.tenant ?? tenant) === tenant && user.name.includes(view.param("filter")));
    return card(`Users of ${tenant}`, [table([
      text("Name", (user) => user.name),
      text("Managed by", (user) => user.tenant ?? "super-users"),
      text("Passwords", (user) => (user.passwords.length > 0 ? user.passwords.map(lastUse) : "none")),
      ...changeColumn(actions),
    ], found.slice(0, MAX_ROWS), empty("There is no such user", "A user's name and password work in every protocol.")),
    found.length > MAX_ROWS && muted(`These are the first ${MAX_ROWS} of ${found.length} users.`),
    ], row(all && changeButton("Revoke a token", revokeToken), changeButton("Create user", create, "primary")));
  }, Infinity).catch((error) => {
    if (error.kind !== "denied" && error.kind !== "missing") throw error;
    return notice("warn", "The users cannot be listed", error.message);
  });
}

/** @param {{id: number, lastUsed?: number | null}} password */
const lastUse = ({ id, lastUsed }) => h("div", {}, `${id}: ${lastUsed ? `last used ${dateTime(lastUsed)}` : "no use is known"}`);

/** @param {import("../api.js").Json} user */
function actions({ name, passwords }) {
  const path = `users/${segment(name)}`;
  const add = () => ask(`Add a password for ${name}`, "Add", [muted("The present password stays valid until you revoke it.")], async () => {
    await showPassword(name, await request("POST", `${path}/passwords`));
    return "The password is added.";
  });
  /** @param {string} label @param {string} target @param {string} effect @param {string} done */
  const remove = (label, target, effect, done) => changeButton(label, () => ask(`${label}: ${name}`, label, [muted(effect)], async () => {
    await request("DELETE", target);
    return done;
  }), "danger");
  return row(
    changeButton("Add password", add),
    passwords.map((/** @type {{id: number}} */ { id }) => remove(`Revoke password ${id}`, `${path}/passwords/${id}`,
      "Clients that have logged in with it are disconnected.", "The credentials are revoked.")),
    remove("Delete user", path,
      "Its clients are disconnected. Its rights in all tenants, its home and its MQTT sessions are removed, and its functions and connectors stop.", "The user is deleted."),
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
