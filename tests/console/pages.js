// The quick checks of alerts, owners, the last hour, unblocking, the logs of instances, and the controls of each role.
// tests/e2e/console/test_console_pages.py runs this.

import assert from "node:assert/strict";
import { askFor, backlog, checkAccessibility, complete, dialog, main, open, page, press, rest, run, see, topic, url, values } from "./driver.js";

/** Runs axe in the dark scheme, or in both if screenshots are wanted. */
async function scan(name) {
  for (const colorScheme of process.env.CONSOLE_SCREENSHOTS ? ["light", "dark"] : ["dark"]) {
    await page.emulateMedia({ colorScheme });
    await checkAccessibility();
    if (process.env.CONSOLE_SCREENSHOTS) await page.screenshot({ path: `${process.env.CONSOLE_SCREENSHOTS}/${name}-${colorScheme}.png` });
  }
}

const card = (title) => main.locator(".card", { has: page.getByRole("heading", { name: title }) });
const tile = (title) => main.locator(".tile", { hasText: title }).locator("dd");

const pages = {
  async "an alert leads to its subscription"() {
    await open("");
    const alert = card("Open alerts").getByRole("row").filter({ hasText: "HulseSubscriptionBlocked" });
    await see("critical", alert);
    await see("2 of 2 in service", card("Node health"));
    await scan("overview");
    await alert.getByRole("link", { name: "slow on public/default/jobs" }).click();
    await see("Too many unacknowledged messages");
  },

  async "unblocking delivers more and acknowledges nothing"() {
    await press("Unblock");
    assert.deepEqual(await dialog.locator("input").evaluateAll((all) => all.map((one) => one.value)), ["4", "4"]);
    await scan("unblock");
    await complete({});
    await see(/^3$/, tile("Unacked messages"));
    await main.getByRole("button", { name: "Unblock" }).waitFor({ state: "detached" });
    assert.equal(await backlog("jobs", "slow"), 3);
    await askFor("receive_each_once");
  },

  async "the list names the owners, and loads nothing"() {
    await open("topics", { namespace: "public/default" });
    await see(new RegExp(`:${new URL(url).port}$`), main.getByRole("row", { name: "jobs" }));
    await scan("topics");
    await open("topics", { namespace: "public/unused" });
    await see(/^none$/, main.getByRole("row", { name: "idle" }));
    assert.deepEqual((await rest("topic-list/public/unused?owners=true")).topics.map((one) => [one.loaded, one.owners]), [[0, []]]);
  },

  async "the last hour is counted, and says what it cannot know"() {
    await open("topic", { topic: topic("jobs"), tab: "hour" });
    assert.equal(await tile("Entries published").textContent(), "3");
    await see("Deleted messages are not counted");
    await scan("hour");
    await open("topic", { topic: "non-persistent://public/default/passing", tab: "hour" });
    await see("stores no messages");
  },

  async "the log of an instance is shown as text"() {
    await open("functions");
    await main.getByRole("link", { name: "Log", exact: true }).click();
    await see("<b>line 299</b>");
    assert.equal(await main.locator("b").count(), 0);
    await scan("log");
  },
};

/** The pages that a role below a super-user can open. */
const SHARED_PAGES = {
  topics: ["topics", { namespace: "public/default" }],
  topic: ["topic", { topic: topic("jobs") }],
  partitioned: ["topic", { topic: topic("parts") }],
  storage: ["topic", { topic: topic("jobs"), tab: "storage" }],
  subscription: ["subscription", { topic: topic("jobs"), name: "slow" }],
  reserved: ["subscription", { topic: topic("jobs"), name: "reserved" }],
  traces: ["traces", {}],
  iot: ["iot", {}],
  access: ["access", {}],
};

/** Signs in, and compares the buttons and tabs of each page. Those that only read and that every role has are left out. */
async function checkControls(token, expected) {
  await open("topics");
  await main.getByLabel("Token").fill(token);
  await press("Sign in");
  await see("in your namespaces");
  const found = { navigation: (await page.locator("header nav a").allTextContents()).join(", ") };
  for (const [name, where] of Object.entries(SHARED_PAGES)) {
    await open(...where);
    const controls = await main.locator("button, .button, .tabs a").allTextContents();
    found[name] = controls.filter((one) => !/^(Show|Find|Activity|Schema|Storage|Newest|Slow and failed)$/.test(one)).join(", ");
  }
  assert.deepEqual(found, { navigation: "Topics, Traces, Functions, Access", topics: "", traces: "", iot: "", access: "", ...expected });
  await open("topics");
  await press("Sign out", page);
  await main.getByLabel("Token").waitFor();
}

const MOVES = "Reset, Skip, Expire, Clear backlog, Delete, Delayed messages";

const roles = {
  "a role that may only produce": () => checkControls(values[0], {
    topic: "Produce, Kept data",
    partitioned: "Produce, Kept data",
    storage: "Produce, Kept data",
    subscription: "",
    reserved: "",
  }),

  "a role that may only consume": () => checkControls(values[1], {
    topic: "Last hour, Messages, Search, Dead letters, Kept data, Create subscription",
    partitioned: "Last hour, Messages, Search, Dead letters, Kept data, Create subscription",
    storage: "Last hour, Messages, Search, Dead letters, Kept data",
    subscription: MOVES,
    reserved: "",
  }),

  "a tenant admin": () => checkControls(values[2], {
    navigation: "Overview, Topics, Traces, Tenants, Functions, Access, Audit and logs",
    topics: "Policies, Create topic",
    topic: "Unload, Delete, Produce, Last hour, Messages, Search, Dead letters, Policies, Kept data, Create subscription",
    partitioned: "Add partitions, Unload, Delete, Produce, Last hour, Messages, Search, Dead letters, Policies, Kept data, Create subscription",
    storage: "Unload, Delete, Produce, Last hour, Messages, Search, Dead letters, Policies, Kept data, Compact, Terminate",
    subscription: `${MOVES}, Unblock`,
    reserved: MOVES,
    iot: "Start the simulator",
    access: "Permissions, Users, Grant, Edit, Revoke, Edit, Revoke",
  }),

  async "a tenant admin creates a user, who signs in, and revokes its password"() {
    await main.getByLabel("Token").fill(values[2]);
    await press("Sign in");
    await page.getByRole("button", { name: "Sign out" }).waitFor();
    await open("access", { tab: "users" });
    await press("Create user");
    await dialog.getByLabel("Name").fill("public-joe");
    await press("Create", dialog);
    const password = await dialog.locator("pre").textContent();
    const headers = { authorization: `Basic ${btoa(`public-joe:${password}`)}` };
    const status = async () => (await fetch(new URL("/admin/v2/persistent/public/default", url), { headers })).status;
    assert.equal(await status(), 200);
    await press("Close", dialog);
    await press("Sign out", page);
    await main.getByLabel("User name").fill("public-joe");
    for (const given of ["a wrong one", password]) {
      await main.getByLabel("Password").fill(given);
      await press("Sign in");
      await (given === password ? page.getByRole("button", { name: "Sign out" }) : main.getByText("name or the password is wrong")).waitFor();
    }
    await open("topics", { namespace: "public/default" });
    await main.getByRole("table").first().waitFor();
    await press("Sign out", page);
    await main.getByLabel("Token").fill(values[2]);
    await press("Sign in");
    await page.getByRole("button", { name: "Sign out" }).waitFor();
    await open("access", { tab: "users" });
    await press("Revoke password 1");
    await press("Revoke password 1", dialog);
    await page.getByText("The credentials are revoked.").waitFor();
    assert.equal(await status(), 401);
  },
};

/** The administrator of the tenant `green`, which has the namespace `green/prod`, on the reference deployment. */
const team = {
  async "it begins at the overview of its tenant, with its limits"() {
    await open("");
    await main.getByLabel("User name").fill("green-admin");
    await main.getByLabel("Password").fill(values[0]);
    await press("Sign in");
    await see("500", card("green").getByRole("row", { name: /onnections/ }));
    await see("No alert is open");
    await see("Messages in");
    await scan("own-overview");
  },

  async "it creates a topic"() {
    for (const [name, partitions] of [["orders", "2"], ["plain-1", "0"], ["plain-2", "0"], ["plain-3", "0"]]) {
      await open("topics");
      await press("Create topic");
      assert.equal(await dialog.getByLabel("Namespace").inputValue(), "green/prod");
      await complete({ name, partitions });
    }
    await open("topics");
    await see("green/prod/orders");
    await see("4 topics in your namespaces");
  },

  async "it creates a user, and rotates its password"() {
    const shownPassword = async () => {
      const password = await dialog.locator("pre").textContent();
      await press("Close", dialog);
      return password;
    };
    const status = async (password) => {
      const headers = { authorization: `Basic ${btoa(`green-app:${password}`)}` };
      return (await page.request.get(`${url}/admin/v2/persistent/green/prod`, { headers })).status();
    };
    const row = main.getByRole("row", { name: "green-app" });
    await open("");
    await card("green").getByRole("link", { name: "Users" }).click();
    await press("Create user");
    await dialog.getByLabel("Name").fill("green-app");
    await press("Create", dialog);
    const old = await shownPassword();
    assert.equal(await status(old), 200);
    await press("Add password", row);
    await press("Add", dialog);
    const fresh = await shownPassword();
    await see(/^1: last used /, row);
    await see("2: no use is known", row);
    await scan("own-users");
    assert.equal(await status(fresh), 200);
    await press("Revoke password 1", row);
    await press("Revoke password 1", dialog);
    await see(/^2: last used /, row);
    assert.deepEqual([await status(old), await status(fresh)], [401, 200]);
  },

  async "it reads its own audit trail"() {
    await open("logs");
    await see("DELETE /admin/v2/users/green-app/passwords/1");
    assert.doesNotMatch(await main.innerText(), /public\/default/);
    await open("tenants");
    await press("Create namespace");
    await complete({ name: "test" });
    await see("green/test");
  },
};

await run({ pages, roles, team });
