// The quick checks of the log, tokens, bookies and draining. tests/e2e/console/test_console_operations.py runs this.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { askFor, backlog, checkAccessibility, complete, dialog, main, open, page, press, rest, run, see, submit, topic, url, values } from "./driver.js";

/** Runs axe in the dark scheme, or in both if screenshots are wanted. */
async function scan() {
  for (const colorScheme of process.env.CONSOLE_SCREENSHOTS ? ["light", "dark"] : ["dark"]) {
    await page.emulateMedia({ colorScheme });
    await checkAccessibility();
    if (process.env.CONSOLE_SCREENSHOTS) await page.screenshot({ path: `${process.env.CONSOLE_SCREENSHOTS}/scan-${performance.now().toFixed()}-${colorScheme}.png` });
  }
}

const status = page.locator("#status");

const secured = {
  async "a token is shown once, and works"() {
    await open("access");
    await main.getByLabel("Token").fill(values[0]);
    await page.keyboard.press("Enter");
    await press("Create token");
    await submit({ role: "admin" });
    await see("is a super-user", dialog);
    await submit({ role: "app" });
    await see("shown only now", dialog);
    const token = await dialog.locator("pre").textContent();
    await scan();
    await press("Close", dialog);
    await dialog.waitFor({ state: "detached" });
    assert.ok(!(await page.content()).includes(token));
    assert.equal((await fetch(`${url}/admin/v2/brokers/version`, { headers: { Authorization: `Bearer ${token}` } })).status, 200);
  },

  async "the audit records are filtered and downloaded"() {
    await open("logs");
    await see("POST /admin/v2/tokens/app?seconds=3600");
    await scan();
    await main.getByLabel("Result").selectOption("denied");
    await main.getByLabel("Role").fill("<b>eve");
    await press("Show");
    await main.getByText("/tokens/app").first().waitFor({ state: "detached" });
    assert.deepEqual((await main.locator("td").allTextContents()).slice(1, -1), ["denied 401", "<b>eve", "DELETE /admin/v2/tenants/public"]);
    const [saved] = await Promise.all([page.waitForEvent("download"), press("Download")]);
    assert.equal(JSON.parse(await readFile(await saved.path(), "utf8")).fields.role, "<b>eve");
    await open("logs", { tab: "access", role: "<b>eve" });
    await see("permission refused");
    await see("The retention is 30 days.");
    await scan();
  },

  async "the log is searched, and its levels are changed"() {
    await open("logs", { tab: "log" });
    await press("Change levels");
    await complete({});
    await see("The levels are changed for 15 min more");
    await scan();
    await press("Reset levels");
    await complete({});
    await main.getByText("The levels are changed").waitFor({ state: "detached" });
    await open("logs", { tab: "log", filter: "Authentication is ENABLED" });
    assert.equal(await main.locator("tbody tr").count(), 1);
  },
};

const subscriptions = {
  async "a topic says which subscription keeps its data"() {
    await open("topic", { topic: topic("borders"), tab: "holders" });
    await see("Why this data is still here");
    await see("Consume or skip its backlog, or delete it.");
    await scan();
  },

  async "holes are listed, and a subscription is reset to an id and expired"() {
    const ledger = values[0];
    await open("subscription", { topic: topic("holes"), name: "s" });
    await see(`${ledger}:1 to ${ledger}:2`);
    await see(new RegExp(`^${ledger}:4$`));
    await scan();
    await press("Reset");
    await submit({ id: `${ledger}:99` });
    await see(`has no message ${ledger}:99`, dialog);
    await complete({ id: `${ledger}:2` });
    assert.equal(await backlog("holes", "s"), 4);
    await press("Expire");
    await complete({ confirmation: "s", seconds: "1" });
    assert.equal(await backlog("holes", "s"), 0);
  },

  async "a hole at the end of a ledger is listed, and the border of two ledgers is none"() {
    await open("subscription", { topic: topic("borders"), name: "s" });
    assert.deepEqual(await main.locator("dt:text('Holes between') + dd").allInnerTexts(), [values[1]]);
  },

  async "a message shows the command that prints it"() {
    await open("topic", { topic: topic("holes"), tab: "messages" });
    await press(`${values[0]}:5`);
    await see(`topics get-message-by-id -l ${values[0]} -e 5 ${topic("holes")}`, dialog);
    await press("Copy as command", dialog);
    await see(/^Copied|selected/, status);
  },

  async "two namespaces are compared"() {
    await open("namespace", { namespace: "public/default", tab: "compare" });
    await main.getByLabel("Compare with").fill("public/other");
    await press("Show");
    await see("600", main.getByRole("row", { name: "message_ttl_in_seconds not set" }));
    await scan();
  },

  async "a broker that cannot sign shows the command for a token"() {
    await open("access");
    await see("hulse tokens create --secret-key");
  },
};

const cluster = {
  async "a broker is drained"() {
    await open("brokers");
    await press("Drain");
    await see(/^[1-9]\d* bundles? left/, dialog);
    await scan();
    await complete({});
    await see("is drained", status);
    await askFor("check_drained");
  },

  async "a bookie is made read-only and writable"() {
    await open("bookies");
    const row = main.getByRole("row", { name: values[0] });
    for (const [wanted, state] of [["read-only", "readOnly"], ["writable", "writable"]]) {
      await press(`Make ${wanted}`, row);
      await complete({});
      await row.getByText(wanted, { exact: true }).waitFor();
      assert.equal((await rest("bookie-states"))[values[0]], state);
    }
    await scan();
  },

  async "a bookie is decommissioned once it has stopped"() {
    await press("Decommission…", main.getByRole("row", { name: values[0] }));
    await see("Stop the bookie to go on");
    await askFor("stop_bookie");
    await page.reload();
    await press("Decommission");
    await see(/Auto-recovery copies [1-9]/, dialog);
    await complete({ confirmation: values[0] });
    await see(/^[1-9]\d* ledgers? left of/);
    await scan();
    await askFor("allow_copying");
    await see("is decommissioned", status);
    assert.ok(!Object.hasOwn(await rest("bookie-states"), values[0]));
  },
};

await run({ secured, subscriptions, cluster });
