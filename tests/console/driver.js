// Drives the console in headless Chromium or Firefox. tests/e2e/support/console_support.py runs the scripts that import this.
// Their arguments are: SCENARIO URL BROWSER [VALUE...]

import assert from "node:assert/strict";
import { once } from "node:events";
import { fileURLToPath } from "node:url";
import axe from "axe-core";
import { chromium, firefox } from "playwright-core";

export const [scenario, url, executablePath, ...values] = process.argv.slice(2);
const isFirefox = executablePath.includes("firefox");
const browser = isFirefox
  // This channel drives an ordinary Firefox, through WebDriver BiDi.
  ? await firefox.launch({ executablePath, channel: "moz-firefox" })
  : await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
if (isFirefox) {
  // Playwright always sets the colour scheme, with a command that Firefox ESR does not have.
  const session = browser._connection.toImpl(browser)._browserSession;
  const send = session.send.bind(session);
  session.send = async (method, params) => (method === "emulation.setMediaFeaturesOverride" ? {} : send(method, params));
}
// The reference deployment has a certificate of a CA that its test has made.
const hasOwnAuthority = url.startsWith("https://127.");
export const page = await (await browser.newContext({ viewport: { width: 1280, height: 800 }, ignoreHTTPSErrors: hasOwnAuthority })).newPage();
// For hangs, not for speed.
page.context().setDefaultTimeout(60_000);

if (process.env.CONSOLE_FROM_DISK) {
  const folder = fileURLToPath(new URL("../../crates/listeners/web-console/assets/", import.meta.url));
  await page.context().route(/\/console\/[\w/]+\.(js|css)$/, (route) =>
    route.fulfill({ path: folder + new URL(route.request().url()).pathname.slice("/console/".length) }));
}

/** The beginnings of the addresses that the page may ask. */
export const sites = [url];
const isExpected = (address) => sites.some((site) => address.startsWith(site));

const problems = [];
page.on("pageerror", (error) => problems.push(error.stack));
// Chromium also announces the target of a redirect that the page does not follow. If it did follow, there would be a response.
page.on("request", (request) => isExpected(request.url()) || request.redirectedFrom() || problems.push(`request to ${request.url()}`));
page.on("response", (response) => isExpected(response.url()) || problems.push(`response from ${response.url()}`));
page.on("console", (line) => line.type() !== "error" || /^(Failed to load resource|WebSocket connection to)/.test(line.text()) || problems.push(line.text()));

export const main = page.locator("main");
export const dialog = page.locator("dialog");
export const topic = (name) => `persistent://public/default/${name}`;
export const see = (text, within = main) => within.getByText(text).first().waitFor();
export const press = (name, within = main) => within.getByRole("button", { name, exact: true }).first().click();
export const rest = async (path) => (await fetch(`${url}/admin/v2/${path}`)).json();
export const backlog = async (name, subscription) => (await rest(`persistent/public/default/${name}/stats`)).subscriptions[subscription].msgBacklog;

export async function open(name, params = {}) {
  const link = `${url}/console/#/${name}?${new URLSearchParams(params)}`;
  const old = page.url() === link ? null : await page.$("main > *");
  await page.goto(link);
  await old?.waitForElementState("hidden");
  await page.locator("main:not([aria-busy]) h1").waitFor();
}

export async function submit(fields) {
  for (const [name, value] of Object.entries(fields)) await dialog.locator(`[name=${name}]`).fill(value);
  await dialog.locator("button.primary").click();
}

export async function complete(fields) {
  await submit(fields);
  await dialog.waitFor({ state: "detached" });
}

export async function checkAccessibility() {
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ["violations"], preload: false }));
  const serious = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
  assert.deepEqual(serious.map(({ id, nodes }) => `${page.url()} ${id}: ${nodes[0].html}`), []);
}

/** Lets the program that started this one do something, such as restarting the server, and returns its answer. */
export async function askFor(action) {
  console.log(`? ${action}`);
  const [answer] = await once(process.stdin.resume(), "data");
  process.stdin.pause();
  return String(answer).trim();
}

/** Each page with a text that it shows, on a server that `fill` of console_support.py has filled. */
export const PAGES = [
  ["", {}, "Write p99"],
  ["topics", { namespace: "public/default" }, "orders"],
  ["topic", { topic: topic("orders") }, "No consumer is connected"],
  ["topic", { topic: topic("orders"), tab: "messages" }, "key-1"],
  ["topic", { topic: topic("orders"), tab: "search", field: "tags=ü" }, "1 message found"],
  ["topic", { topic: topic("orders"), tab: "letters" }, "it names no origin"],
  ["topic", { topic: topic("orders"), tab: "schema" }, '"Order"'],
  ["topic", { topic: topic("orders"), tab: "policies" }, "Broker default"],
  ["topic", { topic: topic("orders"), tab: "storage" }, "Bookies"],
  ["subscription", { topic: topic("orders"), name: "silent" }, /^Pulsar$/],
  ["subscription", { topic: topic("orders"), name: "silent", tab: "delayed" }, "No delayed messages"],
  ["subjects", {}, "No subjects here"],
  ["traces", {}, "Until the answer"],
  ["tenants", {}, "public/default"],
  ["namespace", { namespace: "public/default" }, "Broker default"],
  ["namespace", { namespace: "public/default", tab: "compare", other: "public/default" }, "the same policies"],
  ["query", {}, "No SQL server"],
  ["iot", {}, "No readings yet"],
  ["functions", {}, "No functions here"],
  ["groups", {}, "No group has"],
  ["mqtt", {}, "MQTT is off"],
  ["amqp", {}, "AMQP is off"],
  ["transactions", {}, "No transaction is open"],
  ["replication", {}, "Nothing is replicated"],
  ["brokers", {}, "0x"],
  ["bookies", {}, /^running$/],
  ["access", {}, "Authorization is off"],
  ["logs", {}, "/subscription/billing"],
  ["logs", { tab: "log" }, /^info$/],
];

/** Runs the checks of the scenario that the command line names, in their order. */
export async function run(scenarios) {
  try {
    for (const [name, check] of Object.entries(scenarios[scenario])) {
      console.log(name);
      await check();
      assert.deepEqual(problems, []);
      if (process.env.CONSOLE_SCREENSHOTS) await page.screenshot({ path: `${process.env.CONSOLE_SCREENSHOTS}/${name.replace(/\W+/g, "-")}.png` });
    }
  } catch (error) {
    console.log(problems, await page.locator("body").innerText());
    throw error;
  } finally {
    await browser.close();
  }
}
