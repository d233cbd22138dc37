import { execFileSync } from "node:child_process";
import { expect } from "@playwright/test";
import { button, fill, logIn, row, test } from "./support/fixtures";
import { ADMIN } from "./support/server";

test.describe("without users", () => {
  test.use({ withAdmin: false });

  test("the first user is created, logs out and logs in", async ({ page, context }) => {
    await page.goto("/");
    await page.getByRole("link", { name: "Create the first user" }).click();
    await fill(page, { Password: ADMIN.password, "Repeat the password": ADMIN.password });
    await button(page, "Create and log in").click();
    await button(page, "Log out").click();
    await page.waitForURL("/login");

    await page.goto("/users");
    await logIn(page, ADMIN.user, "a wrong password");
    await expect(page.getByRole("alert")).toBeVisible();
    await logIn(page, ADMIN.user, ADMIN.password);
    await expect(row(page, ADMIN.user)).toBeVisible();
    expect(await context.cookies()).toMatchObject([{ httpOnly: true, sameSite: "Strict" }]);
  });
});

test("a user without permission sees no payloads", async ({ page, server, api }) => {
  const grants = ["allow consume subject public/**", "allow describe stream **", "allow describe queue **"];
  await api("PUT", "/users/guest1", { grants });
  await api("PUT", "/users/guest1/password", { password: ADMIN.password });
  await api("PUT", "/streams/salaries", { filters: ["salaries/#"], partitions: 1 });
  await api("PUT", "/queues/payroll", {});
  await api("POST", "/bindings", { queue: "payroll", filter: "salaries/#" });
  await server.publish("salaries/ada", "confidential", "-r");
  await server.publish("public/news", "for everyone", "-r");
  const views = ["/messages?subject=salaries/ada", "/streams?name=salaries", "/queues?name=payroll"];
  for (const url of views) {
    await page.goto(url);
    await expect(row(page, "confidential")).toBeVisible();
  }

  await page.goto("/login");
  await logIn(page, "guest1", ADMIN.password);
  await expect(page.getByText("Select a subject")).toBeVisible();
  await expect(page.getByRole("link", { name: /^public/ })).toBeVisible();
  await expect(page.getByRole("link", { name: /^salaries|^Audit log/ })).toHaveCount(0);
  for (const url of [...views, "/messages?subject=salaries/%23"]) {
    await page.goto(url);
    await expect(page.getByText("You do not have permission")).toBeVisible();
    await expect(page.locator("body")).not.toContainText("confidential");
  }
  await page.goto("/retained");
  await expect(row(page, "for everyone")).toBeVisible();
  await expect(page.locator("body")).not.toContainText("confidential");
});

test("script in a payload, subject or client id does not run", async ({ page, server }) => {
  const attack = "<img src=x onerror=alert(1)><script>alert(2)</script>";
  const dialogs: string[] = [];
  page.on("dialog", (dialog) => {
    dialogs.push(dialog.message());
    void dialog.dismiss();
  });
  const expectInert = async () => {
    await expect(page.getByText(attack).last()).toBeVisible();
    await expect(page.locator("body script, img[src=x]")).toHaveCount(0);
  };
  await server.subscribe(attack, attack);
  await server.publish(attack, JSON.stringify({ [attack]: attack }), "-r");

  for (const url of [
    "/connections",
    "/sessions",
    "/subscriptions",
    `/messages?subject=${encodeURIComponent(attack)}`,
    "/retained",
  ]) {
    await page.goto(url);
    await expectInert();
  }
  await page.getByTitle("Show the message").click();
  for (const view of ["Text", "JSON"]) {
    await button(page, view).click();
    await expectInert();
  }
  expect(dialogs).toEqual([]);
});

test("a copied command passes a hostile subject to the client unchanged", async ({ page, context }) => {
  const subject = "a/'$(echo injected)'; \"`id`";
  await context.grantPermissions(["clipboard-read", "clipboard-write"]);
  await page.goto(`/messages?subject=${encodeURIComponent(subject)}`);
  await page.getByRole("button", { name: /through MQTT/ }).click();
  await button(page, "Copied").waitFor();
  const command = await page.evaluate(() => navigator.clipboard.readText());
  const words = execFileSync("sh", ["-c", `printf '%s\\n' ${command}`], { encoding: "utf8" });
  expect(words.trim().split("\n").at(-1)).toBe(subject);
});

test("a change without the CSRF token is rejected", async ({ page }) => {
  const response = await page.request.put("/api/v1/tenants/forged");
  expect(response.status()).toBe(403);
});

test("a stopped server is reported, and a restart asks for the login", async ({ page, server }) => {
  await page.goto("/streams");
  await row(page, "_default").waitFor();
  await server.stop();
  await expect(page.getByRole("alert")).toContainText("The server is not responding");
  await server.start();
  await expect(page.getByRole("heading", { name: "Log in" })).toBeVisible();
});
