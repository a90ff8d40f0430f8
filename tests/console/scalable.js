// The pages of a scalable topic. tests/e2e/console/test_console_scalable.py runs this.

import assert from "node:assert/strict";
import { checkAccessibility, complete, main, open, press, rest, run, see } from "./driver.js";

const follow = (name) => main.getByRole("link", { name, exact: true }).first().click();

await run({
  scalable: {
    async "a scalable topic is listed, split and merged"() {
      await open("topics", { namespace: "public/default" });
      await follow("topic://public/default/x");
      await see("billing");
      await press("Split");
      await complete({});
      await see("8000-ffff");
      await press("Merge");
      await complete({});
      await see("Segment 3");
      assert.deepEqual((await rest("scalable/public/default/x")).segments[3].parentIds, [1, 2]);
      assert.doesNotMatch(await main.innerText(), /NaN|undefined/);
      await checkAccessibility();
    },

    async "a sealed segment shows its messages, and leads back to the topic's policies"() {
      await follow("Segment 0");
      await follow("Messages");
      await see("key-1");
      await follow("x");
      await see("Segment 3");
      await follow("Policies");
      await see("Broker default");
    },
  },
});
