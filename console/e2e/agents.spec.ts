import { expect } from "@playwright/test";
import { button, deleteRow, row, submitDialog, test } from "./support/fixtures";

test("a pipeline run waits for its agent and is canceled", async ({ page, api }) => {
  await api("POST", "/agents", { name: "writer", capabilities: ["draft"] });
  await api("POST", "/agent-pipelines", { name: "article", steps: [{ capability: "draft" }] });
  await api("POST", "/agent-pipelines/article/runs", { input: "bees" });

  await page.goto("/agent-runs");
  await page.getByRole("link", { name: "article" }).click();
  await expect(row(page, "capability draft")).toContainText("Working");
  await submitDialog(button(page, "Cancel run"));
  await expect(row(page, "capability draft")).toContainText("Canceled");

  await page.goto("/agents");
  await expect(row(page, "writer")).toContainText("Online");
  await deleteRow(page, "writer");
});
