import { expect } from "@playwright/test";
import { button, fill, row, submitDialog, test } from "./support/fixtures";

test("a live subject is stored from its page, which lists its receivers", async ({ page, server }) => {
  await server.subscribe("dashboard", "plant/+/temp");
  await page.goto("/messages?subject=plant/oven/temp&tab=receivers");
  await expect(row(page, "dashboard")).toContainText("plant/+/temp");
  await expect(page.getByText("Live messages are not stored.")).toBeVisible();

  await submitDialog(button(page, "Store this subject"), { Name: "temperatures" });
  await expect(row(page, "temperatures")).toContainText("plant/oven/temp");
  await expect(page.getByText("Live messages are not stored.")).toHaveCount(0);
});

test("a filter deletes the retained messages of its preview", async ({ page, server }) => {
  for (const subject of ["old/1", "old/2", "kept/1"]) await server.publish(subject, "on", "-r");
  await page.goto("/retained");
  await button(page, "Delete by filter").click();
  const dialog = page.getByRole("dialog");
  await fill(dialog, { Filter: "none/#" });
  await button(dialog, "Preview").click();
  await expect(dialog).toContainText("No retained message matches this filter.");

  await fill(dialog, { Filter: "old/#" });
  await button(dialog, "Preview").click();
  await expect(dialog.locator("tbody tr")).toHaveText([/old\/1/, /old\/2/]);
  await server.publish("old/later", "on", "-r");
  await button(dialog, "Delete 2").click();
  await expect(row(page, "/")).toHaveText([/kept\/1/, /old\/later/]);
});
