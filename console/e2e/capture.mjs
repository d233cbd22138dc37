// Saves one view of a running server for the documentation: node capture.mjs URL FILE.
// tests/site runs this file inside the network namespace of a page. It is JavaScript so that Node.js runs it as it is.

import { execSync } from "node:child_process";
import { chromium } from "@playwright/test";

const url = new URL(process.argv[2]);
const path = process.argv[3];
/** A chart or a live table gets its first data within this time. */
const SETTLE_MS = 2_500;

const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? execSync("command -v chromium-headless-shell", { encoding: "utf8" }).trim(),
  args: ["--disable-gpu", "--disable-quic"],
});
const page = await browser.newPage({
  viewport: { width: 1440, height: 740 },
  colorScheme: "light",
  locale: "en-US",
  reducedMotion: "reduce",
});
if (url.username) {
  const data = { user: decodeURIComponent(url.username), password: decodeURIComponent(url.password) };
  await page.request.post(`${url.origin}/api/v1/login`, { data, failOnStatusCode: true });
}
await page.goto(url.origin + url.pathname + url.search);
await page.getByRole("heading", { level: 1 }).waitFor();
await page.waitForFunction(() => !document.querySelector(".loading"));
await page.waitForTimeout(SETTLE_MS);
const errors = await page.locator(".state-detail").allTextContents();
if (errors.length > 0) throw new Error(`${url} shows an error: ${errors.join(" ")}`);
await page.screenshot({ path });
await browser.close();
