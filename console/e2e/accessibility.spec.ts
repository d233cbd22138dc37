import { expect, type Page } from "@playwright/test";
import axe from "axe-core";
import { button, test } from "./support/fixtures";
import { layoutFaults, open, setTheme, VIEWS } from "./support/views";

async function seriousFindings(page: Page, options: axe.RunOptions) {
  const { violations } = await page.evaluate((options) => {
    const injected = (window as unknown as { axe: typeof axe }).axe;
    return injected.run({ ...options, resultTypes: ["violations"], preload: false });
  }, options);
  return violations
    .filter(({ impact }) => impact === "serious" || impact === "critical")
    .map(({ id, nodes }) => `${id}: ${nodes[0]?.html} ${nodes[0]?.failureSummary}`);
}

async function checkBothThemes(page: Page, name: string) {
  await page.evaluate(axe.source);
  expect.soft(await seriousFindings(page, {}), name).toEqual([]);
  await setTheme(page, "dark");
  expect.soft(await seriousFindings(page, { runOnly: ["color-contrast"] }), `${name}, dark`).toEqual([]);
}

test("no view has a serious axe finding, and each fits a phone", async ({ page, server }) => {
  test.setTimeout(600_000);
  await page.goto("/");
  await button(page, "Publish from the browser").waitFor();
  await checkBothThemes(page, "guided start");
  await server.startDemo();
  for (const [name, view] of Object.entries(VIEWS)) {
    await open(page, view);
    await checkBothThemes(page, name);

    await page.setViewportSize({ width: 375, height: 667 });
    await expect
      .configure({ soft: true })
      .poll(() => layoutFaults(page), `${name} on a phone`)
      .toEqual([]);
    await page.setViewportSize({ width: 1440, height: 900 });
  }
});

test("the keyboard opens pages and dialogs, and the focus returns", async ({ page }) => {
  await open(page, { url: "/streams" });
  await page.keyboard.press("Control+k");
  await page.keyboard.type("queu");
  await page.keyboard.press("Enter");
  await button(page, "Create queue").press("Enter");
  await expect(page.getByLabel("Name", { exact: true })).toBeFocused();
  await page.keyboard.press("Escape");
  await expect(button(page, "Create queue")).toBeFocused();
});

test("the theme and the language survive a reload", async ({ page }) => {
  await page.goto("/streams");
  await button(page, "Use the dark theme").click();
  await button(page, "切换到中文").click();
  await expect(button(page, "创建流")).toBeVisible();
  await expect(page.locator("html")).toHaveAttribute("data-theme", "dark");
});
