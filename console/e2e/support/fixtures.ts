import { test as base, expect, type Locator, type Page } from "@playwright/test";
import { ADMIN, ADMIN_AUTHORIZATION, Server } from "./server";

interface Fixtures {
  /** With `false`, the server has no users and the browser is not logged in. */
  withAdmin: boolean;
  /** Text that is appended to the configuration file. */
  moreConfig: string;
  server: Server;
  /** Calls the admin API as the administrator, and fails the test on an error. */
  api: (method: string, path: string, body?: object) => Promise<unknown>;
}

export const test = base.extend<Fixtures>({
  withAdmin: [true, { option: true }],
  moreConfig: ["", { option: true }],

  server: async ({ withAdmin, moreConfig }, use) => {
    const server = new Server();
    server.moreConfig = moreConfig;
    try {
      if (withAdmin) server.createAdmin();
      await server.start();
      await use(server);
    } finally {
      await server.dispose();
    }
  },

  baseURL: ({ server }, use) => use(server.url),

  // Every test also fails on an uncaught exception and on a violation of the content security policy.
  page: async ({ page, withAdmin }, use) => {
    const problems: string[] = [];
    page.on("pageerror", (error) => problems.push(error.message));
    page.on("console", (message) => {
      if (message.text().includes("Content Security Policy")) problems.push(message.text());
    });
    if (withAdmin) await expect(await page.request.post("/api/v1/login", { data: ADMIN })).toBeOK();
    await use(page);
    expect(problems).toEqual([]);
  },

  api: async ({ request }, use) => {
    const headers = { Authorization: ADMIN_AUTHORIZATION };
    await use(async (method, path, data) => {
      const response = await request.fetch(`/api/v1${path}`, { method, data, headers });
      await expect(response).toBeOK();
      return response.status() === 204 ? undefined : response.json();
    });
  },
});

export const button = (within: Page | Locator, name: string) => within.getByRole("button", { name, exact: true });

export const row = (page: Page, text: string) => page.getByRole("main").getByRole("row").filter({ hasText: text });

/** The code editor has its own selection, which `Locator.fill` changes only after a delay. */
async function fillEditor(editor: Locator, text: string) {
  await editor.press("Control+a");
  await editor.page().keyboard.insertText(text);
}

/** Fills the fields with these labels. A boolean sets a checkbox. */
export async function fill(within: Page | Locator, fields: Record<string, string | boolean>) {
  for (const [label, value] of Object.entries(fields)) {
    const field = within.getByLabel(label, { exact: true });
    if (typeof value === "boolean") await field.setChecked(value);
    else if (await field.evaluate((element) => element.tagName === "SELECT")) await field.selectOption(value);
    else if (await field.evaluate((element) => element.tagName === "DIV")) await fillEditor(field, value);
    else await field.fill(value);
  }
}

/** Clicks the button that opens a dialog, fills the dialog, submits it and waits until it closes. */
export async function submitDialog(opener: Locator, fields: Record<string, string | boolean> = {}) {
  await opener.click();
  const form = opener.page().getByRole("dialog").locator("form");
  await fill(form, fields);
  await form.locator("[type=submit]").click();
  await expect(form).toHaveCount(0);
}

export async function deleteRow(page: Page, text: string) {
  await submitDialog(button(row(page, text), "Delete"));
  await expect(row(page, text)).toHaveCount(0);
}

export async function logIn(page: Page, user: string, password: string) {
  await fill(page, { "User name": user, Password: password });
  await button(page, "Log in").click();
}
