// Subjects, ACLs, connectors and the oldest messages. tests/e2e/console/test_console_registry.py runs this.

import assert from "node:assert/strict";
import { askFor, checkAccessibility, complete, dialog, main, open, page, press, rest, run, see, submit, topic, values } from "./driver.js";

const HOSTILE = '<b>"x" & 😀';

const follow = (name) => main.getByRole("link", { name, exact: true }).first().click();
const cells = (title, within = main) => within.locator(`td[data-title="${title}"]`).allTextContents();
const buttons = () => main.getByRole("button").allTextContents();
const changes = async () => (await main.locator("del, ins").allTextContents()).map((line) => line.replace(/ +/, " "));

async function signIn(token) {
  await open("topics");
  await main.getByLabel("Token").fill(token);
  await press("Sign in");
  await see("in your namespaces");
}

async function signInAgain(token) {
  await press("Sign out", page);
  await main.getByLabel("Token").waitFor();
  await signIn(token);
}

async function choose(fields) {
  for (const [name, value] of Object.entries(fields)) await dialog.locator(`[name=${name}]`).selectOption(value);
}

const managing = {
  async "subjects are listed with their latest version"() {
    await signIn(values[0]);
    await open("subjects");
    assert.deepEqual([await cells("Subject"), await cells("Format"), await cells("Latest version")], [[HOSTILE, "orders-value"], ["PROTOBUF", "AVRO"], ["1", "3"]]);
  },

  async "a subject shows what its latest version has changed"() {
    await open("topic", { topic: topic("orders"), tab: "schema" });
    await follow("orders-value");
    await see("Changes from version 2 to 3");
    await see("BACKWARD");
    assert.deepEqual(await changes(), ['- "type": "int"', '+ "type": "long"']);
    await checkAccessibility();
  },

  async "any two versions are compared"() {
    await main.getByLabel("Compare with").selectOption("1");
    await press("Show");
    await see("Changes from version 1 to 3");
    const lines = await changes();
    assert.deepEqual(lines.filter((line) => line.startsWith("-")), ['- "type": "int"']);
    assert.ok(lines.includes(`+ "default": ${JSON.stringify(HOSTILE)}`), lines.join("\n"));
    assert.equal(await page.locator("b").count(), 0);
  },

  async "the name of a subject stays text"() {
    await open("subjects");
    await follow(HOSTILE);
    await see("message Note");
    assert.deepEqual([await main.locator("h1").textContent(), await changes()], [HOSTILE, []]);
  },

  async "the differences are the fewest that turn one text into the other"() {
    const cases = [["abc", "abc", " a b c"], ["ab", "abab", " a b+a+b"], ["aab", "ab", " a-a b"], ["axbyc", "abzc", " a-x b-y+z c"], ["abcd", "bcda", "-a b c d+a"]];
    const found = await page.evaluate(async (all) => {
      const { differences } = await import("/console/diff.js");
      return all.map(([a, b]) => differences([...a].join("\n"), [...b].join("\n")).map(({ sign, line }) => sign + line).join(""));
    }, cases);
    assert.deepEqual(found, cases.map((one) => one[2]));
  },

  async "an ACL is checked before it is added"() {
    await open("access", { tab: "acls" });
    assert.deepEqual([await cells("Role"), await cells("Operation"), await cells("Name")], [["ann"], ["Read"], ["orders"]]);
    await press("Add ACL");
    await choose({ allows: "false", resource: "Group", operation: "All" });
    await dialog.getByLabel("The name is a prefix").check();
    await submit({ role: HOSTILE, name: "bill", host: "nowhere" });
    await see("must be an IP address", dialog.getByRole("alert"));
  },

  async "Kafka's clients see the new ACL"() {
    await complete({ host: "127.0.0.7" });
    await see("2 ACLs");
    assert.deepEqual(JSON.parse(await askFor("acls")), [`DENY User:${HOSTILE} ALL GROUP PREFIXED bill 127.0.0.7`, "ALLOW User:ann READ TOPIC LITERAL orders *"].sort());
    assert.equal(await page.locator("b").count(), 0);
    await checkAccessibility();
  },

  async "only the chosen ACL is removed"() {
    await press("Remove", main.getByRole("row", { name: "bill" }));
    await complete({});
    await see("1 ACL in");
    assert.deepEqual(JSON.parse(await askFor("acls")), ["ALLOW User:ann READ TOPIC LITERAL orders *"]);
  },

  async "another role sees the subject of its topic, and no list"() {
    await signInAgain(values[1]);
    await open("access", { tab: "acls" });
    await see("The ACLs cannot be listed");
    assert.deepEqual(await buttons(), ["Show"]);
    await open("subjects");
    await see("The subjects cannot be listed");
    await open("subject", { name: "orders-value" });
    await see("Changes from version 2 to 3");
  },
};

const readOnly = {
  async "a read-only console lists ACLs and changes none"() {
    await signIn(values[0]);
    await open("access", { tab: "acls" });
    assert.deepEqual([await cells("Role"), await buttons()], [["ann"], ["Show"]]);
    const status = await page.evaluate(async () => {
      const path = "kafka/acls?namespace=public/default&resource=Topic&name=orders&isPrefix=false&role=ann&host=*&operation=Read&allows=true";
      return (await import("/console/api.js")).request("DELETE", path).catch((error) => error.message);
    });
    assert.match(status, /read-only/);
    await open("functions", { tab: "sinks" });
    assert.deepEqual(await buttons(), ["Show"]);
  },
};

const browsing = {
  async "one producer and two consumers of nine partitions count as such"() {
    await open("topics", { namespace: "public/default", filter: "nine" });
    assert.deepEqual([await cells("Producers"), await cells("Consumers")], [["1"], ["2"]]);
    await open("topic", { topic: topic("nine") });
    assert.deepEqual([(await cells("Producer")).length, await cells("Consumers")], [1, ["2"]]);
  },

  async "the oldest messages of all partitions come first"() {
    await open("topic", { topic: topic("few"), tab: "messages" });
    await follow("Oldest");
    await see("Messages, oldest first");
    assert.deepEqual(await cells("Value"), Array.from({ length: 25 }, (_, index) => `n${index}`));
  },

  async "the next page has what an exhausted partition has got since"() {
    await askFor("publish");
    await follow("Newer");
    await see(/^late$/);
    assert.deepEqual(await cells("Value"), ["n25", "n26", "n27", "n28", "n29", "late"]);
    assert.equal(await main.getByRole("link", { name: "Newer" }).count(), 0);
  },

  async "large batches are read forwards across ledgers, also from an offset"() {
    await open("topic", { topic: topic("batches"), tab: "messages", order: "oldest" });
    const offsets = await cells("Offset");
    while (await main.getByRole("link", { name: "Newer" }).count()) {
      await follow("Newer");
      await see(new RegExp(`^b${offsets.length}$`));
      offsets.push(...(await cells("Offset")));
    }
    assert.deepEqual(offsets, Array.from({ length: 120 }, (_, index) => String(index)));
    await open("topic", { topic: topic("batches"), tab: "messages", order: "oldest", partition: "0", id: "47" });
    assert.deepEqual((await cells("Value")).slice(0, 2), ["b47", "b48"]);
  },
};

const connectors = {
  async "the form explains a connector and refuses wrong settings"() {
    await open("functions", { tab: "sinks" });
    await press("Create sink");
    await choose({ type: "kafka" });
    await see(/required: .*bootstrapServers/, dialog);
    await submit({ name: "post", topics: "people, idle", settings: "[1]" });
    await see("must be an object", dialog.getByRole("alert"));
    await submit({ settings: "" });
    await see("bootstrapServers", dialog.getByRole("alert"));
    await dialog.locator("summary").click();
    await checkAccessibility();
  },

  async "a sink is created"() {
    await choose({ type: "http" });
    await complete({ topics: "idle, quiet", settings: JSON.stringify({ url: values[0] }) });
    await see(/^post$/);
    const { configs, inputSpecs } = await rest("../v3/sinks/public/default/post");
    assert.deepEqual([configs.url, Object.keys(inputSpecs).sort()], [values[0], [topic("idle"), topic("quiet")]]);
  },

  async "a source is created and publishes"() {
    await open("functions", { tab: "sources" });
    await press("Create source");
    await choose({ type: "data-generator" });
    await complete({ name: "invent", topics: "people", settings: '{"sleepBetweenMessages": 500}' });
    await see("Writes public/default/people");
    await see(/^[1-9]/, main.locator("td[data-title=Published]"));
  },
};

await run({ managing, readOnly, browsing, connectors });
