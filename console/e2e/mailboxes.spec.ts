import { expect } from "@playwright/test";
import { button, row, submitDialog, test } from "./support/fixtures";

test("a mailbox is created, gets a message and is deleted", async ({ page, api }) => {
  await page.goto("/mailboxes");
  await submitDialog(button(page, "Create mailbox"), { Address: "planner" });
  await page.getByRole("link", { name: "planner" }).click();
  await expect(page.getByRole("heading", { name: "planner" })).toBeVisible();
  await submitDialog(button(page, "Send"), { Payload: "summarize the report", Priority: "Urgent" });
  await expect(row(page, "summarize the report")).toContainText("Urgent");
  expect(await api("GET", "/mailboxes/planner")).toMatchObject({ messages: 1, expires_ms: null });
  await submitDialog(button(page, "Delete"));
  await expect(page.getByText("No mailboxes")).toBeVisible();
});
