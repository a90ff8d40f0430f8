// What the users of Kafka and RabbitMQ look for. tests/e2e/console/test_console_terms.py runs this.

import assert from "node:assert/strict";
import { askFor, complete, dialog, main, open, page, press, run, see, submit, topic } from "./driver.js";

const follow = (name) => main.getByRole("link", { name, exact: true }).first().click();
const card = (name) => main.locator(".card", { has: page.getByRole("heading", { name, exact: true }) });
const cells = (title, within = main) => within.locator(`td[data-title="${title}"]`).allTextContents();

const terms = {
  async "the overview has one row for a partitioned topic, and counts messages and Kafka's lag"() {
    await open("");
    await see("8598 records behind");
    await see("17,598", card("Largest backlogs"));
    assert.deepEqual(await cells("Topic", card("Largest backlogs")), ["public/default/orders", "public/default/few", "public/default/mails"]);
  },

  async "a Kafka consumer of four partitions is one consumer"() {
    await open("topics");
    await see(/^1$/, main.getByRole("row", { name: "few" }).locator("[data-title=Consumers]"));
  },

  async "a chart begins before its page was opened"() {
    await askFor("history");
    const opened = Date.now();
    await open("topic", { topic: topic("orders") });
    await see(/^9,000$/, main.getByRole("row", { name: "archive" }));
    // The chart's table has only the newest samples, so this reads where the line begins on the time axis.
    const [line, left, right] = await card("Backlog").locator(".plot").evaluate((plot) =>
      [plot.querySelector(".area").getAttribute("d"), ...[...plot.querySelectorAll(".spread span")].map((label) => label.textContent)]);
    const secondsAfterLeft = (time) => ((Date.parse(`2000-01-02T${time}Z`) - Date.parse(`2000-01-01T${left}Z`)) / 1000) % 86_400;
    const [percent, now] = [parseFloat(line.slice(1)), new Date(opened).toLocaleTimeString("sv")];
    const secondsBefore = secondsAfterLeft(now) - Math.ceil((secondsAfterLeft(right) * percent) / 100);
    assert.ok(secondsBefore > 0 && secondsBefore < 600, `${percent} % from ${left} to ${right}, opened at ${now}`);
  },

  async "a group that never commits has a lag"() {
    await open("groups");
    assert.deepEqual([await cells("Group"), await cells("Lag")], [["billing", "silent"], ["8,598", "30"]]);
  },

  async "a group shows the partitions without a commit"() {
    await follow("billing");
    await see("never committed on 8 partitions");
    assert.deepEqual(await cells("Lag"), Array(9).fill("1,000").with(4, "598"));
  },

  async "its offset opens the record at which it stands"() {
    await follow("402");
    await see("order 4/402", dialog);
    await see("Messages, newest first");
    assert.deepEqual((await cells("Offset")).slice(0, 2), ["402", "401"]);
  },

  async "all partitions are one list, in pages"() {
    await open("topic", { topic: topic("few"), tab: "messages" });
    const first = await cells("Value");
    await follow("Older");
    await see(/^n0$/);
    assert.deepEqual([...first, ...(await cells("Value"))], Array.from({ length: 30 }, (_, index) => `n${29 - index}`));
    assert.deepEqual([(await cells("Partition")).join(""), (await cells("Offset")).join("")], ["10210", "11000"]);
    assert.equal(await main.getByRole("link", { name: "Older" }).count(), 0);
  },

  async "a config is checked, changed and removed"() {
    await open("topic", { topic: topic("orders"), tab: "configs" });
    const retention = main.getByRole("row", { name: /^retention.ms/ });
    await press("Edit", retention);
    await submit({ value: "soon" });
    await see("retention.ms", dialog.getByRole("alert"));
    await complete({ value: "86400000" });
    assert.equal(await askFor("retention"), "86400000");
    await press("Remove", retention);
    await complete({});
    await see("7 days", retention);
  },

  async "a group has configs too"() {
    await open("group", { group: "billing", tab: "configs" });
    await press("Edit", main.getByRole("row", { name: "consumer.session.timeout.ms" }));
    await complete({ value: "50000" });
    await see(/^Group$/, main.getByRole("row", { name: "50000" }));
  },

  async "a full prefetch is called that"() {
    await open("subscription", { topic: topic("mails"), name: "defaultSubscription" });
    await see("The prefetch is full");
  },

  async "AMQP's connections are listed"() {
    await open("amqp", { tab: "connections" });
    await see("Pika", main.getByRole("row", { name: "mailer" }));
  },

  async "a queue is declared"() {
    await press("Declare queue");
    await complete({ name: "invoices", table: "x-message-ttl=600000" });
    await see("x-message-ttl");
  },

  async "an exchange is declared, bound, published to and unbound"() {
    await follow("AMQP");
    await press("Declare exchange");
    await dialog.getByRole("combobox").selectOption("topic");
    await complete({ name: "sales" });
    await see("Routes to");
    await press("Bind");
    await complete({ destination: "invoices", key: "invoice.#" });
    await press("Publish");
    await complete({ key: "invoice.new", payload: "17", table: 'a=1\nb="2"' });
    assert.equal(await askFor("received"), "(b'17', [('a', 1), ('b', '2')])");
    await press("Unbind");
    await complete({});
    await press("Publish");
    await complete({ key: "invoice.new" });
    await see("no queue has received it", page.locator("#status"));
  },
};

await run({ terms });
