import { expect } from "@playwright/test";
import { row, test } from "./support/fixtures";
import { HUB_CONFIG } from "./support/server";

test.use({ moreConfig: HUB_CONFIG });

test("a site that connects is listed with its link", async ({ page, server }) => {
  await page.goto("/sites");
  await expect(page.getByText("No sites")).toBeVisible();
  await server.startSite("store-42");
  await expect(row(page, "store-42")).toContainText("Online");
  await page.getByRole("combobox", { name: "State" }).selectOption("offline");
  await expect(row(page, "store-42")).toBeHidden();
  await page.getByRole("link", { name: "Links" }).click();
  await expect(row(page, "Leaf node")).toContainText("Up");
});

test("a site shows its state, backlog and drops", async ({ page }) => {
  const site = {
    name: "store-42",
    local: false,
    state: "offline",
    backlog_records: 321,
    oldest_unsent_ms: Date.now() - 60_000,
    uploaded_records: 9,
    dropped_records: 17,
    dropped: [{ first: 9, last: 25 }],
    installations: 1,
    gaps: 0,
    download: { lag: 45 },
    settings: { state: "pending", group: "north", version: 2 },
  };
  await page.route("**/api/v1/sites?*", (route) => route.fulfill({ json: { items: [site], next: null } }));
  await page.goto("/sites");
  await expect(row(page, "store-42")).toContainText(/Offline\s*321/);
  await expect(page.getByTitle("9–25")).toHaveText("17");
  await expect(row(page, "store-42")).toContainText(/45\s*Pending\s*north, version 2/);
});
