import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { expect } from "@playwright/test";
import { button, fill, logIn, row, submitDialog, test } from "./support/fixtures";
import { ADMIN } from "./support/server";

const ALARM_WAIT = { timeout: 30_000 };

test("an alarm for silence leads to the silent subjects, and can be silenced", async ({ page, api, server }) => {
  await api("PUT", "/pipelines/fleet", { definition: "from = 'plant/+'\nsilent_after = '100ms'" });
  await server.publish("plant/oven", "on");
  await page.goto("/alarms");
  await submitDialog(button(row(page, "plant/oven"), "Silence"), { Duration: "always" });
  await expect(row(page, "plant/oven")).toContainText("Silenced", ALARM_WAIT);

  await row(page, "plant/oven").getByRole("link").first().click();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("fleet");
  await submitDialog(button(row(page, "plant/oven"), "Forget"));
  await expect(page.getByText("Nothing is silent")).toBeVisible();

  await page.goto("/pipelines");
  await expect(page.getByText("No pipelines")).toBeVisible();
  await page.goto("/silences");
  await submitDialog(button(row(page, "plant/oven"), "End the silence"));
  await expect(page.getByText("No alarm is silenced")).toBeVisible();
});

test("a crash raises an alarm until it is acknowledged", async ({ page, server }) => {
  await server.stop();
  await server.start();
  await page.goto("/alarms");
  await logIn(page, ADMIN.user, ADMIN.password);
  await submitDialog(button(row(page, "unclean_stop"), "Acknowledge"));
  await expect(row(page, "unclean_stop")).toContainText("Acknowledged", ALARM_WAIT);
});

test("a chart draws no line across a gap", async ({ page }) => {
  const times_ms = [50, 40, 20, 10].map((seconds) => Date.now() - seconds * 1000);
  const series = [{ name: "memory_resident_bytes", values: [1, 2, 3, 4] }];
  const json = { interval_ms: 10_000, times_ms, series, gaps: [{ from_ms: times_ms[1], to_ms: times_ms[2] }] };
  await page.route("**/api/v1/overview/history", (route) => route.fulfill({ json }));
  await page.goto("/");
  // Each of the two lines has two parts.
  await expect(page.getByRole("img", { name: "Memory" }).locator("polyline")).toHaveCount(4);
});

test("a group that has lost records does not look caught up", async ({ page, api, server }) => {
  await api("PUT", "/streams/orders", { settings: { max_records: 5 } });
  await server.publish("orders", "first");
  await server.consume("billing", "orders");
  await server.publish("orders", "unread", "--repeat", "20");

  await page.goto("/lag?kind=group&name=billing");
  await expect(page.getByRole("main").getByRole("status").filter({ hasText: "has lost" })).toBeVisible(ALARM_WAIT);
  await expect(page.getByText("15 lost")).toBeVisible();
  expect(Number(await page.getByRole("progressbar").getAttribute("value"))).toBeLessThan(0.5);
});

test("a chat is connected only if it accepts a test message", async ({ page }) => {
  const bodies: string[] = [];
  const chat = createServer(async (request, response) => {
    if (request.url === "/hook") bodies.push(await text(request));
    response.writeHead(request.url === "/hook" ? 200 : 404).end();
  }).listen(0, "127.0.0.1");
  await once(chat, "listening");
  const url = `http://127.0.0.1:${(chat.address() as AddressInfo).port}`;

  try {
    await page.goto("/alarms");
    await button(page, "Send to a chat").click();
    const dialog = page.getByRole("dialog");
    await fill(dialog, { "Webhook URL": `${url}/typo` });
    await button(dialog, "Save and send a test message").click();
    await button(dialog, "Allow").click();
    await expect(dialog.getByRole("alert")).toContainText("404");

    await fill(dialog, { "Webhook URL": `${url}/hook` });
    await button(dialog, "Save and send a test message").click();
    await expect(page.getByRole("region", { name: "Chats" })).toContainText("Running");
    // The connector runs once it is saved, which is before the test message is sent.
    await expect.poll(() => bodies.length).toBeGreaterThan(0);
    expect(JSON.parse(bodies[0] ?? "").text).toContain("test");
  } finally {
    chat.closeAllConnections();
    chat.close();
  }
});
