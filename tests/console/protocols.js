// An operator's work on all protocols, through the proxy of a cluster. tests/e2e/console/test_console_protocols.py runs this.

import assert from "node:assert/strict";
import { askFor, checkAccessibility, complete, dialog, main, open, page, press, run, see, submit, url, values } from "./driver.js";

const follow = (name, within = main) => within.getByRole("link", { name, exact: true }).first().click();
const navigate = (name) => follow(name, page.locator("header"));
const own = (name) => `persistent://acme/shop/${name}`;

async function signIn(token) {
  await main.getByLabel("Token").fill(token);
  await press("Sign in");
  await page.getByRole("button", { name: "Sign out" }).waitFor();
}

const cluster = {
  async "the root leads to an overview with an alert about the lag"() {
    await page.goto(url);
    await signIn(values[0]);
    await see("6000 records behind");
    await see("Largest Kafka lags");
    assert.equal(await page.getByRole("link", { name: "IoT" }).count(), 0);
  },

  async "a super-user sees the groups of all tenants"() {
    await navigate("Kafka groups");
    await see("foreign-readers");
    await see("No consumer is connected", main.getByRole("row", { name: "billing" }));
  },

  async "an open Kafka transaction is listed"() {
    await open("transactions", { older: "0" });
    await see("checkout-1");
    assert.equal(await main.getByText("No transaction is open").count(), 0);
  },

  async "a tenant sees only its own"() {
    await press("Sign out", page);
    await signIn(values[1]);
    for (const [name, params, expected] of [["groups", {}, "billing"], ["mqtt", {}, "pump-7"], ["mqtt", { tab: "retained" }, "plant/1"], ["amqp", {}, "invoices"], ["topics", {}, "acme/shop/plant/1"]]) {
      await open(name, params);
      await see(expected);
      assert.doesNotMatch(await page.content(), /foreign|rival/, name);
    }
  },

  async "a topic shows its Kafka clients"() {
    await see("6,000", main.getByRole("row", { name: "orders" }));
    await follow("acme/shop/payments");
    for (const expected of ["Waiting for a transaction", "checkout-1", "ledger-app"]) await see(expected);
    assert.equal(await main.getByText("No subscriptions").count(), 0);
  },

  async "a group names the transaction that it waits for"() {
    await follow("ledger");
    await see("The next record belongs to an open transaction");
    await see("checkout-1");
    await see("ledger-app", main.getByRole("row", { name: "Waiting for a transaction" }));
    await checkAccessibility();
  },

  async "a group with members is not reset"() {
    await press("Reset");
    await submit({});
    await see("stop its consumers first", dialog);
  },

  async "a narrow screen shows the lag, and the menu on request"() {
    await open("topics");
    await page.setViewportSize({ width: 320, height: 640 });
    await press("Menu", page);
    await navigate("Kafka groups");
    const lag = await main.getByRole("row", { name: "billing" }).getByText("6,000").boundingBox();
    assert.ok(lag.x + lag.width <= 320 && (await page.locator("header").boundingBox()).height <= 64);
  },

  async "a group without consumers is reset"() {
    await page.setViewportSize({ width: 1280, height: 800 });
    await follow("billing");
    await see("The group has no members. Start");
    await press("Reset");
    await dialog.getByRole("combobox").selectOption("latest");
    await complete({});
    await see("The group has committed every record");
    assert.equal(await askFor("committed"), "6000");
  },

  async "a message is found in any partition"() {
    await follow("Open the topic");
    await follow("Search");
    await main.getByLabel("Field or property").fill("order.id=5432");
    await press("Search");
    await see("Finished: 6,000 searched");
    await see("1 message found");
    await see('{"order": {"id": 5432}}');
  },

  async "a search is stopped and continued"() {
    const held = new Promise((resolve) => page.route(/\/search\?/, resolve, { times: 1 }));
    await open("topic", { topic: own("orders"), tab: "search", text: "599" });
    await press("Stop");
    await (await held).continue();
    await press("Continue");
    await see("Finished: 6,000 searched");
    await see("16 messages found");
  },

  async "a retained message is shown under the name that its users know"() {
    await open("topic", { topic: "acme/shop/plant/1" });
    assert.equal(await main.locator("h1").textContent(), "plant/1");
    await see("pump-7");
    await see("MQTT 5");
    await open("mqtt", { tab: "retained" });
    await press("View");
    await see("21.5", dialog);
    await press("Close", dialog);
  },

  async "an MQTT client shows its topics"() {
    await follow("Clients");
    await see("acme/shop/plant/1", main.getByRole("row", { name: "pump-7" }));
  },

  async "an MQTT client is disconnected"() {
    await press("Disconnect");
    await complete({});
    await see("No client is connected");
    assert.equal(await askFor("disconnected"), "152");
    await follow("Sessions");
    await see(/^left /);
  },

  async "an exchange shows its bindings"() {
    await navigate("AMQP");
    await follow("Exchanges");
    await follow("sales");
    await see("invoice.#");
  },

  async "an AMQP binding is followed"() {
    await follow("invoices");
    await see("Receives from");
  },

  async "a dead letter shows its origin"() {
    for (const name of ["failures", "failed", "acme/shop/failed", "Dead letters"]) await follow(name);
    await see("rejected", main.getByRole("row", { name: "invoice 17" }));
    await see("acme/shop/invoices");
  },

  async "a dead letter is replayed"() {
    await press("Replay");
    await complete({});
    await see("No dead letters wait here");
    assert.equal(await askFor("queued"), "[[b'invoice 17'], []]");
  },
};

await run({ cluster });
