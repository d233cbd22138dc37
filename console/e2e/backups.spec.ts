import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect } from "@playwright/test";
import { row, test } from "./support/fixtures";

const directory = mkdtempSync(join(tmpdir(), "robust-backups-"));

test.use({ moreConfig: `[backup]\nurl = "file://${directory}"\n` });
test.afterAll(() => rmSync(directory, { recursive: true, force: true }));

test("a backup is created and listed", async ({ page }) => {
  await page.goto("/backups");
  await expect(page.getByText("No backups")).toBeVisible();
  await page.getByRole("button", { name: "Back up" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Back up" }).click();
  await expect(page.getByText(/create .* succeeded/)).toBeVisible({ timeout: 10_000 });
  await expect(page.getByRole("cell", { name: /^\d{8}T\d{9}Z$/ })).toBeVisible({ timeout: 10_000 });
});

test("the usage page shows the bytes in each tier", async ({ page }) => {
  await page.goto("/usage");
  await expect(page.getByRole("columnheader", { name: "Object tier" })).toBeVisible();
  await expect(row(page, "Default tenant")).toBeVisible();
});
