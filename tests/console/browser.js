// The quick checks of the console. tests/e2e/console/test_console.py starts the server, fills it and runs this.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { PAGES, askFor, backlog, checkAccessibility, complete, dialog, main, open, page, press, rest, run, see, submit, topic, url, values } from "./driver.js";

const HOSTILE = "<b>\"x\" 😀 שלום";

/** Pages whose rows have buttons, on the server of the scenario `readOnly`. */
const PAGES_WITH_ROWS = [
  ["subscription", { topic: topic("later"), name: "mail", tab: "delayed" }, "Due in"],
  ["topic", { topic: topic("parts") }, "parts-partition-1"],
  ["access", { namespace: "public/default" }, "reader"],
];

/** Reaches a link or button with the Tab key, and presses Enter. */
async function pressWithKeyboard(name) {
  await page.locator("main:not([aria-busy]) :is(a, button)").getByText(name, { exact: true }).waitFor();
  for (let presses = 0; (await page.evaluate(() => document.activeElement.matches("a, button") && document.activeElement.textContent)) !== name; presses++) {
    assert.ok(presses < 50, `the Tab key does not reach ${name}`);
    await page.keyboard.press("Tab");
  }
  await page.keyboard.press("Enter");
}

/** Opens a page of another port, which fails to frame the console and posts a form. Returns the response and the tab. */
async function postFormFromAnotherSite(path) {
  const html = `<iframe src="${url}/console/"></iframe>
    <form method="post" action="${url}/admin/v2/persistent/public/default/${path}"><button>Send</button></form>`;
  const site = createServer((_, response) => response.setHeader("Content-Type", "text/html").end(html)).listen(0, "127.0.0.1").unref();
  await once(site, "listening");
  const other = await page.context().newPage();
  const refusal = other.waitForEvent("console", (line) => line.text().includes("frame-ancestors 'none'"));
  await Promise.all([refusal, other.goto(`http://127.0.0.1:${site.address().port}/`)]);
  const [response] = await Promise.all([other.waitForResponse(/skip_all/), press("Send", other)]);
  // The tab stays open: Playwright can hang when it closes one that is navigating.
  return [response, other];
}

const everyday = {
  async "the files are small and have a strict policy"() {
    const files = [];
    const collect = (response) => response.url().includes("/console/") && response.request().resourceType() !== "fetch" && files.push(response.url());
    page.on("response", collect);
    await open("");
    page.off("response", collect);
    let size = 0;
    for (const file of files) {
      const { headers } = await fetch(file, { method: "HEAD", headers: { "Accept-Encoding": "gzip" } });
      assert.equal(headers.get("content-encoding"), "gzip");
      size += Number(headers.get("content-length"));
    }
    assert.ok(size > 10_000 && size < 150_000, `${size} bytes`);
    const policy = (await fetch(`${url}/console/`)).headers.get("content-security-policy");
    assert.match(policy, /^default-src 'none'; script-src 'self';.*frame-ancestors 'none'/);
  },

  async "every page shows its content, also 320 pixels wide"() {
    await page.setViewportSize({ width: 320, height: 800 });
    for (const [name, params, expected] of PAGES) {
      await open(name, params);
      await see(expected);
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 320, name);
    }
    await page.setViewportSize({ width: 1280, height: 800 });
  },

  async "axe finds nothing serious, light or dark"() {
    for (const [colorScheme, name, params] of [
      ["dark", "topic", { topic: topic("orders") }],
      ["light", "subscription", { topic: topic("orders"), name: "billing" }],
    ]) {
      await page.emulateMedia({ colorScheme });
      await open(name, params);
      await checkAccessibility();
    }
  },

  async "a tenant, a namespace and a partitioned topic are created"() {
    await open("tenants");
    await press("Create tenant");
    await complete({ name: "acme" });
    await see("No namespaces yet");
    await press("Create namespace");
    await complete({ name: "shop" });
    await open("topics", { namespace: "acme/shop" });
    await press("Create topic");
    await complete({ name: "carts", partitions: "4" });
    await see("carts-partition-3");
    assert.equal((await rest("persistent/acme/shop/carts/partitions")).partitions, 4);
  },

  async "a policy shows where it is set"() {
    const ttl = main.getByRole("row", { name: "Message TTL" });
    await open("namespace", { namespace: "acme/shop" });
    await see("Broker default", ttl);
    await press("Edit", ttl);
    await complete({ value: "600" });
    await open("topic", { topic: "persistent://acme/shop/carts", tab: "policies" });
    assert.match(await ttl.innerText(), /600\s+Namespace/);
    assert.equal(await main.getByText("Broker default").count(), 10);
    await press("Edit", ttl);
    await complete({ value: "60" });
    await see(/^Topic$/, ttl);
    assert.equal(await rest("persistent/acme/shop/carts/messageTTL"), 60);
  },

  async "messages are decoded, and looking at them changes no backlog"() {
    const before = await backlog("orders", "billing");
    await open("topic", { topic: topic("orders"), tab: "messages" });
    await see('{"id":-2,"note":null,"tags":["a","ü"]}');
    await see('{"id":1,"note":"first","tags":[]}');
    await see("key-1");
    assert.equal(await backlog("orders", "billing"), before);
    await open("topic", { topic: topic("raw"), tab: "messages" });
    await see("00 ff 10");
    await main.getByRole("row", { name: '{"a":1}' }).getByRole("button").click();
    await see("JSON, 7 B", dialog);
    await press("Close", dialog);
    await main.getByRole("row", { name: "xxxx" }).getByRole("button").click();
    await see("Only the beginning is shown", dialog);
    const [download] = await Promise.all([page.waitForEvent("download"), press("Download", dialog)]);
    assert.equal((await readFile(await download.path())).length, 5_000_000);
  },

  async "names, keys and payloads stay text"() {
    await open("topic", { topic: topic(HOSTILE), tab: "messages" });
    assert.equal(await main.locator("h1").textContent(), HOSTILE);
    await press("Produce");
    await complete({ payload: HOSTILE, key: HOSTILE, properties: `${HOSTILE}=a=b` });
    const id = await main.locator("td button").textContent();
    await see(`Stored as ${id}`, page.getByRole("status"));
    await main.locator("td button").click();
    assert.equal(await dialog.locator("pre").textContent(), HOSTILE);
    assert.equal(await dialog.locator("dd").first().textContent(), HOSTILE);
    assert.deepEqual(await dialog.locator("td").allTextContents(), [HOSTILE, "a=b"]);
    assert.equal(await page.locator("b").count(), 0);
  },

  async "a subscription says why it stands still"() {
    for (const [name, reason] of [["billing", "No consumer is connected"], ["full", "The consumers ask for no more"], ["silent", "Delivered but not acknowledged"]]) {
      await open("subscription", { topic: topic("orders"), name });
      await see(reason);
    }
  },

  async "a subscription is cleared, and reset with the keyboard"() {
    const before = await backlog("orders", "billing");
    await open("subscription", { topic: topic("orders"), name: "billing" });
    await press("Clear backlog");
    await complete({ confirmation: "billing" });
    await see("Up to date");
    await open("topics", { namespace: "public/default" });
    for (const name of ["orders", "Messages"]) await pressWithKeyboard(name);
    await see("key-1");
    for (const name of ["Activity", "billing", "Reset"]) await pressWithKeyboard(name);
    await page.keyboard.press("Escape");
    await dialog.waitFor({ state: "detached" });
    await page.keyboard.press("Enter");
    await see(`The backlog will be ${before} entr`, dialog);
    await page.keyboard.press("Enter");
    await see("No consumer is connected");
    assert.equal(await backlog("orders", "billing"), before);
  },

  async "a filter is part of the link"() {
    await open("topics", { namespace: "public/default" });
    await main.getByLabel("Name contains").fill("ORD");
    await see("1 topic in");
    await main.getByRole("link", { name: "orders" }).click();
    await see("Subscriptions");
    await page.goBack();
    await see("1 topic in");
    const second = await page.context().newPage();
    await second.goto(page.url());
    await see("1 topic in", second);
    assert.ok((await fetch(`${url}/admin/v2/persistent/public/default/records`, { method: "PUT" })).ok);
    await Promise.all([see("2 topics in", second), see("2 topics in")]);
    await second.close();
  },

  async "a page of another site can neither post a form nor frame the console"() {
    const before = await backlog("orders", "billing");
    const [response, other] = await postFormFromAnotherSite("orders/subscription/billing/skip_all");
    assert.equal(response.status(), 403);
    assert.ok(before > 0 && (await backlog("orders", "billing")) === before);
    await see("may not post a form", other);
  },

  async "a topic in use is deleted only with its name and by force"() {
    await open("topic", { topic: topic("raw") });
    await press("Delete");
    await submit({ confirmation: "wrong" });
    await see("does not match", dialog);
    await submit({ confirmation: "raw" });
    await see(/producer/i, dialog.getByRole("alert"));
    await dialog.getByRole("checkbox").check();
    await complete({});
    assert.ok(!(await rest("persistent/public/default")).includes(topic("raw")));
  },
};

const operating = {
  async "the 99th percentile covers the last minute"() {
    const texts = await page.goto(`${url}/console/`).then(() => page.evaluate(async () => {
      const latency = new (await import("/console/latency.js")).RecentLatency();
      // The time in seconds, and the counts up to 5 ms, up to 2 s and in all.
      return [[0, 7, 7, 7], [1, 106, 107, 107], [2, 106, 108, 108], [3, 106, 108, 120], [100, 106, 108, 120], [101, 1, 1, 1], [102, 2, 2, 2]].map(([time, fast, slow, count]) => {
        latency.add({ buckets: [[0.005, fast], [2, slow]], count }, time * 1000);
        return latency.p99();
      });
    }));
    assert.deepEqual(texts, ["–", "≤ 5 ms", "≤ 2 s", "> 2 s", "–", "–", "≤ 5 ms"]);
    await see("Write p99");
    await askFor("publish");
    await see(/^[≤>] \d/, main.locator(".tile", { hasText: "Write p99" }));
  },

  async "rates follow the time at which the server read its counters"() {
    const rates = await page.evaluate(async () => {
      const traffic = new (await import("/console/chart.js")).Traffic();
      // The same snapshot comes twice, and at the end the server's clock is set back.
      return [[1000, 0], [3000, 200], [3000, 200], [8000, 700], [2000, 800], [4000, 900]].map(([time, msgInCounter]) => {
        traffic.add({ msgInCounter }, { entries: 0, messages: 0 }, time);
        return traffic.now("msgInCounter");
      });
    });
    assert.deepEqual(rates, ["…", "100/s", "100/s", "100/s", "…", "50/s"]);
  },

  async "the bookie shows its disk and its fsync latency"() {
    await open("bookies");
    await see(/^\d+ %$/);
    await see(/^[\d.]+ ms$/);
  },

  async "a delayed message is listed and cancelled"() {
    await open("subscription", { topic: topic("later"), name: "mail", tab: "delayed" });
    const [first, second] = await main.locator("tbody a").allTextContents();
    await press("Cancel");
    await complete({});
    await main.getByRole("link", { name: first, exact: true }).waitFor({ state: "detached" });
    const { messages } = await rest("persistent/public/default/later/subscription/mail/delayedMessages");
    assert.deepEqual(messages.map(({ messageId }) => messageId), [second]);
  },

  async "a Kafka group shows its lag, and a Kafka producer its protocol"() {
    await open("groups");
    await see(/^3$/, main.getByRole("row", { name: "readers" }));
    await main.getByRole("link", { name: "public/default/events" }).click();
    await see(/^Kafka$/, main.locator("table"));
  },

  async "an open transaction is listed and aborted"() {
    await open("transactions", { older: "0" });
    await see("public/default/later");
    await press("Abort");
    await complete({});
    await see("No transaction is open");
  },

  async "a source shows what it has published, and is stopped"() {
    await open("functions", { tab: "sources" });
    await see("Writes public/default/people");
    await see(/^running$/);
    await see(/^[1-9]/, main.locator("td:nth-child(5)"));
    await press("Stop");
    await complete({});
    await see("not running");
  },

  async "a sink shows its input"() {
    await open("functions", { tab: "sinks" });
    await see("Reads public/default/idle");
    assert.doesNotMatch(await main.innerText(), /NaN|undefined/);
  },

  async "a topic is compacted, offloaded and terminated"() {
    await open("topic", { topic: topic("prices"), tab: "storage" });
    await press("Compact");
    await complete({});
    await see("The compacted view has 1 entry");
    await press("Offload");
    await complete({});
    await see("Tiered storage", main.locator("table"));
    await press("Terminate");
    await complete({ confirmation: "prices" });
    await see(/^terminated$/);
    assert.equal((await rest("persistent/public/default/prices/internalStats")).state, "Terminated");
  },

  async "old figures carry their time while the server restarts"() {
    await open("topic", { topic: topic("later") });
    await askFor("stop");
    await see(/Reconnecting. The figures are from \d/, page.getByRole("status"));
    await see("mail");
    // The line goes away after five seconds, which can be before the server is reported healthy.
    await Promise.all([see("Connected again", page.getByRole("status")), askFor("start")]);
  },

  // This comes last. The fake clock cannot be removed, and it can make its jump again during a later check.
  async "a hidden tab sends nothing"() {
    await page.clock.install();
    await open("");
    const hide = (hidden) => page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, hidden);
    await hide(true);
    await page.evaluate(() => {
      const original = window.fetch;
      window.requests = 0;
      window.fetch = (...all) => (window.requests++, original(...all));
    });
    await page.clock.runFor(20_000);
    assert.equal(await page.evaluate(() => window.requests), 0);
    await hide(false);
    assert.ok((await page.evaluate(() => window.requests)) > 0);
  },
};

const guarded = {
  async "a bad token is refused with a reason"() {
    await open("");
    for (const [token, reason] of [["", "Paste a token"], ["a.b.c", "not valid"], [values[1], "not valid"]]) {
      await main.getByLabel("Token").fill(token);
      await page.keyboard.press("Enter");
      await see(reason);
      assert.equal(await page.evaluate(() => document.activeElement.name), "token");
    }
    assert.deepEqual([await page.evaluate(() => sessionStorage.length + localStorage.length), await page.context().cookies()], [0, []]);
  },

  async "a role sees its namespace and no other"() {
    await main.getByLabel("Token").fill(values[0]);
    await page.keyboard.press("Enter");
    await see("in your namespaces");
    await open("brokers");
    await see("Your role lacks a permission");
    await open("topics", { namespace: "public/default" });
    await see("visible");
    assert.equal(await main.getByRole("button", { name: "Create topic" }).count(), 0);
    await open("topics", { namespace: "public/other" });
    await see("GET_TOPICS");
  },

  async "the token is in no URL, storage or cookie"() {
    const readable = await page.evaluate(() => location.href + document.cookie + JSON.stringify([localStorage, sessionStorage]));
    const cookies = await page.context().cookies();
    assert.ok(!(readable + JSON.stringify(cookies)).includes(values[0].split(".")[2]));
    assert.deepEqual(cookies.map(({ httpOnly, sameSite }) => [httpOnly, sameSite]), [[true, "Strict"]]);
    assert.ok(!readable.includes(cookies[0].value));
    assert.equal(await page.evaluate(async () => (await fetch("/admin/v2/console")).status), 401, "the cookie alone is no credential");
  },

  async "a form of another site cannot use the session"() {
    const [response] = await postFormFromAnotherSite("visible/subscription/audit/skip_all");
    assert.match(await response.request().headerValue("cookie"), /^hulse-session-/);
    assert.equal(response.status(), 403);
  },

  async "a session outlasts a restart, and a second tab shares it until the user signs out"() {
    await askFor("restart");
    const second = await page.context().newPage();
    await second.goto(`${url}/console/#/topics?namespace=public/default`);
    await see("visible", second);
    await press("Sign out", page);
    await Promise.all([page, second].map((tab) => tab.getByLabel("Token").waitFor()));
    assert.deepEqual([await page.evaluate(() => localStorage.length), await page.context().cookies()], [0, []]);
  },
};

const monitor = {
  async "a read-only role sees the state of the cluster, and is offered no change"() {
    await open("");
    await main.getByLabel("Token").fill(values[0]);
    await page.keyboard.press("Enter");
    await see("Write p99");
    for (const [name, params, shown] of [
      ["topics", { namespace: "public/default" }, "visible"],
      ["topic", { topic: topic("visible") }, "No subscriptions"],
      ["tenants", {}, "public/default"],
      ["namespace", { namespace: "public/default" }, "Placement"],
      ["replication", {}, "Nothing is replicated"],
      ["brokers", {}, "0x"],
      ["bookies", {}, /^running$/],
    ]) {
      await open(name, params);
      await see(shown);
      assert.deepEqual(await main.getByRole("button", { name: /Create|Delete|Unload|Split|Produce/ }).allTextContents(), [], name);
    }
  },
};

const anonymous = {
  async "after a session has ended, only the pages of the anonymous role are offered"() {
    const tenants = page.locator("header").getByRole("link", { name: "Tenants" });
    await open("topics");
    await press("Use a token", page);
    await main.getByLabel("Token").fill(values[0]);
    await press("Sign in");
    await tenants.waitFor();
    await page.context().clearCookies();
    await see("The session has ended");
    await page.getByRole("link", { name: "Hulse" }).click();
    await see("in your namespaces");
    assert.equal(await tenants.count(), 0);
  },
};

const traced = {
  async "the message browser leads to a waterfall with the slowest step marked"() {
    await open("topic", { topic: topic("traced"), tab: "messages" });
    await main.locator("tbody button").first().click();
    await dialog.getByRole("link", { name: "Trace" }).click();
    await see("Slowest step");
    const steps = ["broker.receive", "ledger.append", "bookie.add", "bookie.write", "journal.commit", "broker.dispatch", "broker.ack"];
    assert.deepEqual(await main.locator("tbody button").allInnerTexts(), steps);
    assert.equal(await main.locator("tr:has(rect.slowest)").getByText("slowest").count(), 1);
    await see(HOSTILE);
    await checkAccessibility();
    await press("broker.receive");
    await see("hulse.producer.sequence_id", dialog);
    await press("Close", dialog);
    const [saved] = await Promise.all([page.waitForEvent("download"), press("Download")]);
    assert.equal(JSON.parse(await readFile(await saved.path(), "utf8")).resourceSpans.length, 2);
  },

  async "traces are listed, and found by the producer's trace id"() {
    await open("traces");
    await main.getByLabel("Message id or trace id").fill("1".repeat(32));
    await press("Find");
    await see("No traces");
    await open("traces", { id: values[0] });
    await main.locator("tbody a").first().click();
    await see(values[0]);
    await page.setViewportSize({ width: 320, height: 800 });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 320);
    await open("traces", { topic: "traced", id: "99999:1" });
    await see("There is no trace of message 99999:1");
  },

  async "the sampling is changed"() {
    await open("traces");
    await press("Sampling");
    await complete({ rate: "25" });
    assert.deepEqual(await rest("traces/sampling"), { tracesPerSecond: 25, sampleRatio: null, exportRatio: 1 });
  },
};

const readOnly = {
  async "no page has a control that changes anything"() {
    const namesOf = (buttons) => buttons.map((one) => one.textContent).filter((name) => !/^\d+:\d+/.test(name));
    const found = new Set();
    for (const [name, params, expected] of [...PAGES, ...PAGES_WITH_ROWS]) {
      await open(name, params);
      await see(expected);
      for (const button of await main.getByRole("button").evaluateAll(namesOf)) found.add(button);
      assert.equal(await main.getByRole("columnheader", { name: "Change" }).count(), 0, name);
    }
    assert.deepEqual([...found].sort(), ["Download", "Find", "Refresh", "Search", "Show"]);
    await see("Read-only", page.locator("header"));
  },

  async "the server refuses every change from the page"() {
    const statuses = await page.evaluate((path) => Promise.all([
      ["DELETE", `/admin/v2/${path}?force=true`],
      ["POST", `/admin/v2/${path}/subscription/billing/skip_all`],
      ["POST", `/topics/${path}`, { messages: [{ payload: "x" }] }],
      ["PUT", "/admin/v2/tenants/acme", { allowedClusters: ["standalone"] }],
      ["POST", "/admin/v3/functions/public/default/f/stop"],
      ["POST", "/admin/v2/tokens/app?seconds=60"],
      ["PUT", "/admin/v2/log-filter?filter=debug"],
      ["PUT", "/admin/v2/bookie-states/b:1", { readOnly: true }],
      ["POST", "/admin/v2/bookie-decommissions/b:1"],
      ["POST", "/admin/v2/brokers/standalone/b:1/drain"],
      // A statement passes, and fails only because there is no SQL server.
      ["POST", "/admin/v2/sql", { sql: "SELECT 1" }],
    ].map(async ([method, to, body]) => {
      const response = await fetch(to, { method, headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });
      return response.status;
    })), "persistent/public/default/orders");
    assert.deepEqual(statuses, [...Array(10).fill(403), 412]);
    assert.equal((await rest("audit?result=denied")).lines.length, 9, "publishing is not audited");
    assert.equal(await backlog("orders", "billing"), Number(values[0]));
  },
};

await run({ everyday, operating, guarded, monitor, anonymous, readOnly, traced });
