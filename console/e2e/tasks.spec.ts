import { expect } from "@playwright/test";
import { button, row, submitDialog, test } from "./support/fixtures";

const TASKS = `
[[pipeline]]
name = "alerts"
from = "plant/#"
filter = "value.temp > 90"
to = "alerts/all"

[[connector]]
name = "upload"
type = "sink"
url = "http://127.0.0.1:1"
from = "alerts/#"
`;

test.use({ moreConfig: TASKS });

test("a connector shows its failure, and is paused and resumed", async ({ page, server }) => {
  await server.publish("plant/oven", '{"temp": 95}');
  await page.goto("/pipelines");
  await expect(row(page, "alerts")).toContainText("Running");
  await page.getByRole("link", { name: "Connectors" }).click();
  await expect(row(page, "upload")).toContainText("failed to post");
  await submitDialog(button(row(page, "upload"), "Pause"), {});
  await expect(row(page, "upload")).toContainText("Paused");
  await submitDialog(button(row(page, "upload"), "Resume"), {});
  await expect(row(page, "upload")).toContainText("Retrying");
});
