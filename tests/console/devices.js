// The checks of the console's IoT page. tests/e2e/console/test_console_iot.py runs this.

import assert from "node:assert/strict";
import { askFor, checkAccessibility, complete, main, open, page, press, rest, run, see, url, values } from "./driver.js";

const tile = (name) => main.locator(".tile", { has: page.getByText(name, { exact: true }) }).locator("dd");
const figure = async (name) => Number((await tile(name).innerText()).replaceAll(",", ""));
const subscriptions = async () => Object.keys((await rest("persistent/public/default/readings/stats")).subscriptions);

async function until(condition) {
  for (const deadline = Date.now() + 60_000; !(await condition()); await page.waitForTimeout(50)) assert.ok(Date.now() < deadline, String(condition));
}

async function growsBy(name, more) {
  const before = await figure(name);
  await until(async () => (await figure(name)) >= before + more);
}

async function startSimulator(devices) {
  await press("Start the simulator");
  await complete({ devices });
  await see("Nothing is lost so far");
  await growsBy("Shown", 10);
}

const hide = (hidden) => page.evaluate((value) => {
  Object.defineProperty(document, "hidden", { value, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
}, hidden);

const outages = {
  async "looking at the page creates no topic"() {
    await Promise.all([open("iot"), page.waitForResponse(/readings\/partitions/)]);
    await see("No readings yet");
    await page.waitForResponse(/readings\/partitions/);
    assert.deepEqual(await rest("persistent/public/default"), []);
  },

  async "the readings of other devices are shown as text, with the alarm that one raises"() {
    await askFor("publish");
    await see("Left out: 3 messages");
    assert.deepEqual(await main.locator(".devices bdi").allInnerTexts(), ["<b>roof</b>", "park"]);
    assert.deepEqual(await main.locator(".devices strong").allInnerTexts(), ["31.0", "6.0"]);
    assert.deepEqual((await main.locator(".fleet td").allInnerTexts()).slice(1), ["<b>roof</b>", "31", "10"]);
    assert.equal(await figure("Alarms"), 1);
    assert.match(await tile("Devices online").innerText(), /^\d of 2$/);
    assert.equal(await page.locator("b").count(), 0);
  },

  async "the simulator's readings reach the screen"() {
    await startSimulator("22");
    await see(/^2\d of 24$/);
    await see(/^[\d,.]+ m?s$/, tile("Device to screen, p99"));
    await checkAccessibility();
  },

  async "a hidden tab sends nothing"() {
    await hide(true);
    const sent = await page.evaluate(async () => {
      const [{ send }, { fetch }] = [WebSocket.prototype, window];
      let calls = 0;
      WebSocket.prototype.send = window.fetch = () => calls++;
      await new Promise((resolve) => setTimeout(resolve, 600));
      [WebSocket.prototype.send, window.fetch] = [send, fetch];
      return calls;
    });
    assert.equal(sent, 0);
    await hide(false);
  },

  async "the devices keep their readings while the server is stalled and then killed"() {
    await askFor("stall");
    await growsBy("Sent", 10);
    await askFor("kill");
    await see("Reconnecting");
    const confirmed = await figure("Confirmed");
    await growsBy("Sent", 10);
    assert.equal(await figure("Confirmed"), confirmed);
  },

  async "after the restart nothing is lost"() {
    await askFor("start");
    await see("Nothing is lost so far");
    await press("Stop");
    await see("Nothing was lost");
    const sent = await figure("Sent");
    assert.deepEqual([await figure("Confirmed"), await figure("Shown"), await figure("Lost")], [sent, sent, 0]);
    assert.equal(Number(await askFor("count_stored")), sent);
    await until(async () => !(await subscriptions()).some((name) => name.startsWith("console-simulator")));
  },

  async "a reading that does not arrive is counted as lost"() {
    await page.evaluate(() => {
      const { set } = Object.getOwnPropertyDescriptor(WebSocket.prototype, "onmessage");
      Object.defineProperty(WebSocket.prototype, "onmessage", {
        set(handler) {
          set.call(this, (event) => event.data.includes('"sequence":"3"') || handler(event));
        },
      });
    });
    await press("Start the simulator");
    await complete({ devices: "20" });
    await see("1 reading lost");
    await page.setViewportSize({ width: 320, height: 800 });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 320);
  },

  async "leaving the page ends the simulator and its subscription"() {
    await open("topics");
    await until(async () => (await subscriptions()).join() === "check" && Object.keys(await rest("proxy-stats/stats")).length === 0);
  },
};

const guarded = {
  async "the simulator has only the rights of the token"() {
    await page.goto(`${url}/console/#/iot`);
    await main.getByLabel("Token").fill(values[0]);
    await press("Sign in");
    await askFor("publish");
    await see("park");
    await press("Start the simulator");
    await complete({ devices: "5" });
    await see("Your role lacks a permission");
    assert.equal(await figure("Confirmed"), 0);
  },

  async "signing out closes the sockets"() {
    await press("Sign out", page);
    await askFor("wait_until_unused");
  },

  async "a simulator whose session has ended deletes its subscription in the next one"() {
    const signIn = () => main.getByLabel("Token").fill(values[1]).then(() => press("Sign in"));
    await signIn();
    await startSimulator("5");
    // As when a token expires, both the session and the sockets end.
    await page.context().clearCookies();
    await askFor("stop");
    await askFor("start");
    await see("The session has ended");
    await signIn();
    await see("No readings yet");
    await open("topics");
    await askFor("wait_until_unused");
  },

  async "a simulator that is left while the server is down deletes its subscription afterwards"() {
    await open("iot");
    await startSimulator("5");
    await askFor("stop");
    await see("Reconnecting", page.getByRole("status"));
    await Promise.all([page.waitForEvent("requestfailed", (request) => request.method() === "DELETE"), open("topics")]);
    await askFor("start");
    await askFor("wait_until_unused");
  },
};

const cluster = {
  async "nothing is lost when a bookie stalls and the broker of the topic is killed"() {
    await open("iot");
    await startSimulator("100");
    await askFor("stall_bookie");
    await growsBy("Shown", 200);
    await askFor("kill_owner");
    await growsBy("Shown", 500);
    await press("Stop");
    await see("Nothing was lost");
    console.log(`  ${await figure("Shown")} shown, ${await figure("Delivered again")} delivered again`);
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await checkAccessibility();
    }
  },
};

await run({ outages, guarded, cluster });
