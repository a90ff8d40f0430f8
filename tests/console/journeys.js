// Tasks of an operator, each compared with what a client or tool finds. tests/e2e/console/test_console_journeys.py and
// console_run.py run this.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { PAGES, askFor, backlog, complete, dialog, main, open, page, press, rest, run, see, topic, url, values } from "./driver.js";

/** Markup, quotes, an emoji, Hebrew, a mark that reverses what follows, and no place to break the line. */
const HOSTILE = `<b>"x"'😀שלום\u202eabc${"w".repeat(60)}`;

/** The smallest phone, and a window of 1280 by 800 at a zoom of 200 %. */
const SMALL_WINDOWS = [{ width: 320, height: 640 }, { width: 640, height: 400 }];

const ids = (tab = page) => tab.locator("td button").allTextContents();
const focused = () => page.evaluate(() => document.activeElement.matches("input") ? document.activeElement.name : document.activeElement.matches("a, button") && document.activeElement.textContent);

/** In each small window, every control can be scrolled to and clicked, and nothing but a table scrolls sideways. */
async function checkLayout() {
  for (const size of SMALL_WINDOWS) {
    await page.setViewportSize(size);
    const faults = await page.evaluate(() => {
      const root = document.querySelector("dialog") ?? document.documentElement;
      const scrolls = (one) => one.scrollWidth > one.clientWidth && (one === root || /auto|scroll/.test(getComputedStyle(one).overflowX));
      const describe = (one) => `${one.localName} ${one.name || one.textContent.slice(0, 60)}`;
      const isLost = (control) => {
        control.scrollIntoView({ block: "center", inline: "center" });
        // A script can also scroll what is clipped, but a user cannot.
        for (let outer = control.parentElement; outer; outer = outer.parentElement) {
          if (outer.scrollLeft > 0 && !outer.matches(".scroll")) return true;
        }
        return ![...control.getClientRects()].some(({ x, y, width, height }) => control.contains(document.elementFromPoint(x + width / 2, y + height / 2)));
      };
      return [
        ...[root, ...root.querySelectorAll(":not(.scroll:has(> table), input, select, textarea)")].filter(scrolls).map((one) => `scrolls: ${describe(one)}`),
        ...[...root.querySelectorAll("a, button, input, select, textarea, summary")].filter(isLost).map((one) => `lost: ${describe(one)}`),
      ];
    });
    assert.deepEqual(faults, [], `${page.url()} at ${size.width} pixels`);
  }
}

async function download() {
  const [saved] = await Promise.all([page.waitForEvent("download"), press("Download", dialog)]);
  return readFile(await saved.path());
}

/** Reaches a link or button by its text, or a field by its name, with the Tab key. */
async function tabTo(name) {
  await page.locator(":is(header, main:not([aria-busy]))").locator(`input[name="${name}"], :is(a, button):text-is("${name}")`).first().waitFor();
  for (let presses = 0; (await focused()) !== name; presses++) {
    assert.ok(presses < 80, `the Tab key does not reach ${name}`);
    await page.keyboard.press("Tab");
  }
}

/** Presses Enter, and waits for the page that follows. */
async function enter() {
  const old = await page.$("main > *");
  await page.keyboard.press("Enter");
  await old.waitForElementState("hidden");
}

const creating = {
  async "the tools list the tenant, the namespace and the four partitions that were created"() {
    await open("tenants");
    await press("Create tenant");
    await complete({ name: "acme" });
    await press("Create namespace", main.locator(".card", { hasText: "acme" }));
    await complete({ name: "shop" });
    await open("topics", { namespace: "acme/shop" });
    await press("Create topic");
    await complete({ name: "carts", partitions: "4" });
    await see("carts-partition-3");
    const partitions = (await main.locator("td a").allTextContents()).map((name) => `persistent://acme/shop/${name}`);
    assert.equal(partitions.length, 4);
    assert.deepEqual((await askFor("list")).split(" "), ["acme", "public", "pulsar", "acme/shop", "persistent://acme/shop/carts", ...partitions]);
  },
};

const layout = {
  async "no control is lost, 320 pixels wide or zoomed to 200 %"() {
    for (const [name, params, expected] of PAGES) {
      await open(name, params);
      await see(expected);
      await checkLayout();
    }
    await open("subscription", { topic: topic("orders"), name: "billing" });
    await press("Reset");
    await checkLayout();
  },

  async "unusual text is shown letter by letter, and the layout stands"() {
    const path = `${url}/admin/v2/persistent/public/default/${encodeURIComponent(HOSTILE)}`;
    for (const resource of [path, `${path}/subscription/${encodeURIComponent(encodeURIComponent(HOSTILE))}`]) assert.ok((await fetch(resource, { method: "PUT" })).ok);
    for (const [name, params] of [["topics", { namespace: "public/default" }], ["topic", { topic: topic(HOSTILE) }], ["subscription", { topic: topic(HOSTILE), name: HOSTILE }]]) {
      await open(name, params);
      await main.getByRole("link", { name: HOSTILE, exact: true }).waitFor();
      await checkLayout();
    }
    await open("topic", { topic: topic(HOSTILE), tab: "messages" });
    await press("Produce");
    await checkLayout();
    await complete({ payload: HOSTILE, key: HOSTILE, properties: `${HOSTILE}=${HOSTILE}` });
    await see(HOSTILE, main.locator("td"));
    assert.deepEqual((await main.locator("td").allTextContents()).slice(2, 4), [HOSTILE, HOSTILE]);
    await main.locator("td button").click();
    await checkLayout();
    assert.equal(await page.locator("b").count(), 0);
  },
};

const work = {
  ...creating,

  async "a produced message has the same bytes, key, properties and id in the browser and for a client"() {
    const [payload, key, properties] = ["  ü😀\n\tline 2\n", " k é ", { a: "1=2", ß: "" }];
    await open("topic", { topic: topic("written"), tab: "messages" });
    await press("Produce");
    await complete({ payload, key, properties: "a=1=2\nß=" });
    await main.locator("td button").click();
    const shown = { id: (await ids())[0], key: await dialog.locator("dd").first().textContent(), hex: (await download()).toString("hex") };
    assert.deepEqual(await dialog.locator("td").allTextContents(), Object.entries(properties).flat());
    assert.deepEqual(JSON.parse(await askFor("consume")), { ...shown, properties });
    assert.deepEqual([shown.key, shown.hex], [key, Buffer.from(payload).toString("hex")]);
  },

  async "its id, copied into the page of traces, shows its whole way"() {
    const [id] = await ids();
    await open("traces");
    await main.getByLabel("Topic").fill("written");
    await main.getByLabel("Message id or trace id").fill(id);
    await press("Find");
    await see("broker.ack");
    assert.deepEqual(await ids(), ["broker.receive", "ledger.append", "bookie.add", "bookie.write", "journal.commit", "broker.dispatch", "broker.ack"]);
  },

  async "JSON with a schema is decoded, unknown bytes are hexadecimal, and 5 MB are cut and downloaded whole"() {
    await open("topic", { topic: topic("formats"), tab: "messages" });
    const [large, unknown, json] = await ids();
    for (const [id, format, text] of [[json, "JSON", '{\n  "n": 12345678901234567891\n}'], [unknown, "Bytes", "00 ff 10"], [large, "Text", "0123456789".repeat(2000).slice(0, 16_384)]]) {
      await page.keyboard.press("Escape");
      await dialog.waitFor({ state: "detached" });
      await press(id);
      await see(new RegExp(`^${format}, `), dialog);
      assert.equal(await dialog.locator("pre").textContent(), text);
    }
    assert.ok((await download()).equals(Buffer.from("0123456789".repeat(500_000))));
  },

  async "looking at ten messages leaves the backlog as it is"() {
    await open("topic", { topic: topic("timed"), tab: "messages" });
    assert.equal((await ids()).length, 10);
    assert.equal(await backlog("timed", "s"), 10);
  },

  async "a reset to ten minutes ago leaves the backlog that the dialog has foretold"() {
    await open("subscription", { topic: topic("timed"), name: "s" });
    await press("Reset");
    await see("The backlog will be 4 entries", dialog);
    await complete({});
    assert.equal(await backlog("timed", "s"), 4);
  },

  async "a link with a filter, a range of time and a zone shows the same elsewhere, survives Back, and is live in both tabs"() {
    const sender = await (await page.context().browser().newContext({ timezoneId: "Asia/Kathmandu" })).newPage();
    sender.setDefaultTimeout(60_000);
    const rows = (tab) => tab.locator("tbody tr").allTextContents();
    const minutesAgo = (minutes) => new Date((values[0] - minutes * 60) * 1000).toLocaleString("sv", { timeZone: "Asia/Kathmandu" }).replace(" ", "T").replace(/:00$/, "");
    await sender.goto(`${url}/console/#/topic?${new URLSearchParams({ topic: topic("timed"), tab: "messages" })}`);
    await sender.getByLabel("From").fill(minutesAgo(30));
    await sender.getByLabel("Before").fill(minutesAgo(5));
    await sender.getByLabel("Search this page").fill("odd");
    await press("Show", sender);
    await see("2 of 5 messages", sender);
    const [link, expected] = [sender.url(), await rows(sender)];
    assert.deepEqual(await sender.locator("td code").allTextContents(), ["odd 7", "odd 21"]);
    assert.equal((await sender.locator("td time").first().textContent()).slice(0, 16), minutesAgo(7).replace("T", " ").slice(0, 16));

    await page.goto(link);
    await see("2 of 5 messages");
    assert.deepEqual(await rows(page), expected);
    await main.getByRole("link", { name: "Schema" }).click();
    await see("No schema");
    await page.goBack();
    await see("2 of 5 messages");
    const fields = (tab) => tab.locator("form").evaluate((form) => [...new FormData(form)]);
    assert.deepEqual([await rows(page), await fields(page)], [expected, await fields(sender)]);

    await sender.getByRole("link", { name: "Follow" }).click();
    await see("of 7 messages", sender);
    await page.goto(sender.url());
    await see("of 7 messages");
    await askFor("publish");
    await Promise.all([see("odd and new", sender), see("odd and new")]);
    await sender.context().close();
  },

  async "the page of a topic goes on without an error when its bundle is unloaded"() {
    await open("topic", { topic: topic("timed") });
    await page.evaluate(() => new MutationObserver(() => (window.error ||= document.querySelector(".notice.bad")?.textContent)).observe(document.body, { subtree: true, childList: true }));
    await askFor("unload");
    assert.ok((await fetch(`${url}/admin/v2/persistent/public/default/timed/subscription/after`, { method: "PUT" })).ok);
    await see("after");
    await see(`Served by ${(await rest("persistent/public/default/timed/stats")).ownerBroker}`);
    assert.equal(await page.evaluate(() => window.error), undefined);
  },
};

const keyboard = {
  async "signing in, finding a topic, looking at a message and resetting need only the keyboard"() {
    await open("topics");
    assert.equal(await focused(), "token");
    await page.keyboard.insertText(values[0]);
    await enter();
    await tabTo("namespace");
    await page.keyboard.type("public/default");
    await tabTo("filter");
    await page.keyboard.type("tim");
    await enter();
    await see("1 topic in");
    for (const name of ["timed", "Messages"]) await tabTo(name).then(enter);
    const [id] = await ids();
    const openAndEscape = async (name, expected) => {
      await tabTo(name);
      await page.keyboard.press("Enter");
      await see(expected, dialog);
      assert.ok(await dialog.evaluate((one) => one.contains(document.activeElement)));
      await page.keyboard.press("Escape");
      await dialog.waitFor({ state: "detached" });
      assert.equal(await focused(), name);
    };
    await openAndEscape(id, "odd 1");
    for (const name of ["Activity", "s"]) await tabTo(name).then(enter);
    await openAndEscape("Reset", "The backlog will be");
    await page.keyboard.press("Enter");
    await see("The backlog will be 4 entries", dialog);
    await page.keyboard.press("Enter");
    await see("s is reset", page.locator("#status"));
  },

  async "a role with one namespace finds no other on any page"() {
    for (const name of await page.locator("header nav a").evaluateAll((links) => links.map(({ hash }) => hash.slice(2)))) {
      await open(name);
      assert.doesNotMatch(await page.content(), /foreign/, name);
    }
    await open("topic", { topic: "persistent://public/foreign/t", tab: "messages" });
    await see(/Unauthorized .* \[[A-Z_]+\]/);
  },
};

await run({ work, keyboard, creating, layout });
