import { expect } from "@playwright/test";
import { button, deleteRow, fill, row, submitDialog, test } from "./support/fixtures";

test("a message from mosquitto_pub appears in the tail within a second", async ({ page, server }) => {
  await page.goto("/messages?subject=factory/%23");
  await page.getByText("Live", { exact: true }).waitFor();
  // The page records the time itself, so that the delays of the test runner do not count.
  const appeared = await page.evaluateHandle(() => ({
    at: new Promise<number>((resolve) => {
      const check = () => document.querySelector("table")?.textContent?.includes("21.5 degrees") && resolve(Date.now());
      new MutationObserver(check).observe(document.body, { childList: true, subtree: true });
    }),
  }));
  await server.publish("factory/line1/temp", "21.5 degrees");
  const published = Date.now();
  expect((await appeared.evaluate(({ at }) => at)) - published).toBeLessThan(1000);
});

test("the tail reports the messages that exceed its rate limit", async ({ page, server }) => {
  await page.goto("/messages?subject=burst&tab=live&rate=1");
  await page.getByText("Live", { exact: true }).waitFor();
  await server.publish("burst", "one of many", "--repeat", "20");
  await expect(page.getByText(/\d+ skipped/)).toBeVisible();
});

test("the guided start ends with the first message", async ({ page }) => {
  await page.goto("/");
  await button(page, "Publish from the browser").click();
  await expect(page.getByText("Hello, RobustMQ!")).toBeVisible();
  await page.getByRole("link", { name: "Open in the explorer" }).click();
  await expect(row(page, "Hello, RobustMQ!")).toBeVisible();
  await expect(page.getByText("hello.world", { exact: true })).toHaveCount(3);
});

test("a subject is found in the tree, plotted, and browsed by offset and time", async ({ page, server, api }) => {
  await api("PUT", "/streams/factory", { filters: ["factory/#"], partitions: 1 });
  for (const celsius of [20, 21, 22]) await server.publish("factory/oven", JSON.stringify({ celsius }));
  await page.goto("/messages");
  await button(page, "Subjects below factory").click();
  await page.getByRole("link", { name: /^oven.*22/ }).click();
  await expect(page.getByRole("img", { name: "Plot of celsius" })).toBeVisible();
  await expect(row(page, "celsius")).toHaveCount(3);

  await button(page, "From offset").click();
  await fill(page, { Offset: "2" });
  await button(page, "Go").click();
  await page.reload();
  await expect(row(page, "celsius")).toHaveText([/22\}/]);

  await button(page, "From time").click();
  await expect(row(page, "celsius")).toHaveCount(3);
  await fill(page, { Time: "2099-01-01T00:00" });
  await button(page, "Go").click();
  await expect(page.getByText("No stored messages here")).toBeVisible();
});

test("a published payload is shown as JSON with exact integers, and as hex", async ({ page }) => {
  await page.goto("/messages?subject=orders/eu");
  await submitDialog(button(page, "Publish"), { Payload: '{"id":9007199254740993,"tags":[]}', Headers: "trace: a:b" });
  await page.getByTitle("Show the message").click();
  const dialog = page.getByRole("dialog");
  expect(await dialog.locator("pre").allTextContents()).toEqual([
    "trace: a:b",
    '{\n  "id": 9007199254740993,\n  "tags": []\n}',
  ]);
  await button(dialog, "Hex").click();
  await expect(dialog).toContainText("00000000 7b 22 69 64");
});

test("a retained message is created, edited and deleted", async ({ page }) => {
  await page.goto("/retained");
  await submitDialog(button(page, "Retain a message"), { Subject: "line1/state", Payload: "running" });
  await submitDialog(button(row(page, "running"), "Edit"), { Payload: "stopped" });
  await deleteRow(page, "stopped");
});
