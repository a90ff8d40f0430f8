// Tombstones, records and Kafka's lag. tests/e2e/operations/test_everyday_console.py runs this.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { askFor, complete, dialog, main, open, page, press, run, see, submit, topic } from "./driver.js";

const cells = (title) => main.locator(`td[data-title="${title}"]`).allTextContents();

const records = {
  async "backlogs include the lag of Kafka's groups"() {
    await open("");
    await main.getByRole("link", { name: "33", exact: true }).waitFor();
    await open("topics", { sort: "backlogMessages" });
    assert.deepEqual([(await cells("Backlog")).slice(0, 2), (await cells("Kafka lag")).slice(0, 2)], [["31", "2"], ["31", "0"]]);
    await open("topic", { topic: topic("t") });
    await see(/^Backlog\s*31$|^31\s*Backlog$/);
    await see("Kafka groups", main.locator(".legend"));
  },

  async "a message is saved as the line of hulse tail, and its key is deleted"() {
    await open("topic", { topic: topic("t"), tab: "messages", partition: await askFor("partition_of_binary_key") });
    await main.locator("td button").first().click();
    const [saved] = await Promise.all([page.waitForEvent("download"), press("Save as JSON line", dialog)]);
    assert.equal(await readFile(await saved.path(), "utf8"), `${await askFor("line_of_binary_key")}\n`);
    await press("Delete key", dialog);
    await press("Send tombstone", dialog);
    await see("Stored as", page.getByRole("status"));
  },

  async "a tombstone is produced"() {
    await open("topic", { topic: topic("t") });
    await press("Produce");
    await dialog.locator("[name=tombstone]").check();
    await submit({});
    await see("A tombstone needs a key", dialog);
    await complete({ key: "key-7" });
  },

  async "a value is encoded with the schema, and keeps its digits"() {
    await open("topic", { topic: topic("typed"), tab: "messages" });
    await press("Produce");
    await complete({ payload: '{\n"n": 9007199254740993}' });
    await see("9007199254740993", main.locator("td"));
  },
};

await run({ records });
