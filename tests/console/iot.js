// Follows docs/start/iot.md on the console's query page. tests/e2e/sql/test_sql_iot.py starts the example and runs this.
// Usage: node iot.js URL CHROMIUM SCREENSHOT_DIRECTORY TREND_SQL ALERTS_SQL

import assert from "node:assert/strict";
import axe from "axe-core";
import { chromium } from "playwright-core";

const [url, executablePath, screenshots, trend, alerts] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
const page = await browser.newPage({ viewport: { width: 1280, height: 720 } });
// For hangs, not for speed.
page.setDefaultTimeout(60_000);
const problems = [];
page.on("pageerror", (error) => problems.push(error.stack));
const main = page.locator("main");

async function run(sql, expected) {
  await main.getByLabel("Statement").fill(sql);
  await page.keyboard.press("Control+Enter");
  await main.locator("[aria-live]").getByText(expected).first().waitFor();
}

try {
  await page.goto(`${url}/console/`);
  await page.getByRole("link", { name: "Query" }).click();
  await main.getByRole("cell", { name: "alerts" }).waitFor();

  await main.getByRole("checkbox").check();
  await run(trend, "Trend");
  assert.ok((await main.locator(".series0 path").last().getAttribute("d")).split("L").length >= 30);
  await page.screenshot({ path: `${screenshots}/iot-trend.png` });
  await page.waitForResponse((response) => response.request().method() === "POST");

  await main.getByRole("checkbox").uncheck();
  await run(alerts, "8 rows");
  await page.screenshot({ path: `${screenshots}/iot-alerts.png` });
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ["violations"], preload: false }));
  assert.deepEqual(violations.filter(({ impact }) => impact === "serious" || impact === "critical").map(({ id }) => id), []);

  await run("SELECT pm52 FROM readings", 'the nearest name is "pm25"');
  await run("SELECT '<b>x</b>' AS \"<b>\" FROM generate_series(1, 2000)", "The result is larger");
  assert.equal(await main.getByRole("cell", { name: "<b>x</b>" }).count(), 1000);
  assert.equal(await page.locator("b").count(), 0);
  assert.deepEqual(problems, []);
} catch (error) {
  console.log(problems, (await page.locator("body").innerText()).slice(0, 2000));
  throw error;
} finally {
  await browser.close();
}
