import { expect } from "@playwright/test";
import { row, test } from "./support/fixtures";

test("a hub that is not connected is listed with its error", async ({ page }) => {
  await page.goto("/links");
  await expect(page.getByText("No links")).toBeVisible();

  const counters = { rtt_micros: 0, messages_in: 0, messages_out: 0, queued_bytes: 0, dropped: 0 };
  const hub = { id: "leafnode", name: "leafnode", role: "hub", state: "down", error: "Connection refused" };
  const items = [{ ...hub, address: "tls://hub:7422", ...counters }];
  await page.route("**/api/v1/links*", (route) => route.fulfill({ json: { items, next: null } }));
  await page.reload();
  await expect(row(page, "leafnode")).toContainText("Down");
  await expect(row(page, "leafnode")).toContainText("Connection refused");
});
