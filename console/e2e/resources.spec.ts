import { expect } from "@playwright/test";
import { button, deleteRow, fill, row, submitDialog, test } from "./support/fixtures";

test("an offset reset changes what a Kafka consumer reads", async ({ page, server, api }) => {
  await api("PUT", "/streams/orders", { partitions: 1 });
  for (const order of ["first", "second", "third"]) await server.publish("orders", order);
  expect(await server.consume("billing", "orders")).toEqual(["first", "second", "third"]);

  await page.goto("/groups?name=billing");
  await button(page, "Reset offsets").click();
  const dialog = page.getByRole("dialog");
  await fill(dialog, { "Reset to": "An offset", Offset: "1" });
  await button(dialog, "Preview").click();
  await expect(dialog).toContainText("Reads 2 again");
  expect(await api("GET", "/groups/billing")).toMatchObject({ lag: 0 });
  await button(dialog, "Reset offsets").click();
  await expect(dialog).toBeHidden();
  expect(await server.consume("billing", "orders")).toEqual(["second", "third"]);

  await submitDialog(button(page, "Delete"));
  await expect(page.getByText("No consumer groups")).toBeVisible();
});

test("a view shows the group that keeps it captured, and becomes a stream", async ({ page, server, api }) => {
  await server.publish("plugs/kitchen", "first");
  expect(await server.consume("analytics", "plugs.kitchen")).toEqual(["first"]);

  await page.goto("/streams?name=plugs.kitchen");
  await expect(row(page, "analytics")).toContainText("Kept");
  await submitDialog(button(row(page, "analytics"), "End the capture"));
  await page.goto("/groups?name=analytics");
  await expect(page.getByText("QoS 0 is not kept for one view")).toBeVisible();

  await page.goto("/streams?name=plugs.kitchen");
  await submitDialog(button(page, "Create a stream"));
  expect(await api("GET", "/streams/plugs.kitchen")).toMatchObject({ view: false });
  await server.publish("plugs/kitchen", "second");
  expect(await server.consume("analytics", "plugs.kitchen")).toEqual(["second"]);
});

test("a view of a declared stream links to it", async ({ page, server, api }) => {
  await api("PUT", "/streams/all-plugs", { filters: ["plugs/#"] });
  await server.publish("plugs/kitchen", "first");
  expect(await server.consume("analytics", "plugs.kitchen")).toEqual(["first"]);

  await page.goto("/streams?name=plugs.kitchen");
  await expect(page.getByRole("link", { name: "all-plugs" })).toBeVisible();
  await expect(button(page, "Create a stream")).toBeHidden();
});

test("a bucket stream shows its share in the bucket, and why the rest was replicated", async ({ page, api }) => {
  await api("PUT", "/streams/orders", { partitions: 1 });
  const stream = (await api("GET", "/streams/orders")) as object;
  const json = { ...stream, bucket_bytes: { staged: 3072, small_batch: 1024, quiet: 0 }, bucket_percent: 75 };
  await page.route("**/api/v1/streams/orders", (route) => route.fulfill({ json }));

  await page.goto("/streams?name=orders");
  await expect(page.getByText("75 % went to the bucket")).toBeVisible();
  await expect(row(page, "Written to the bucket")).toContainText("3 KiB");
  await expect(row(page, "Replicated")).toHaveText([/small batches.*1 KiB.*send batches/]);
});

test("an open transaction is listed and aborted", async ({ page, server }) => {
  await server.openTransaction("checkout");
  await page.goto("/transactions");
  await expect(row(page, "checkout")).toContainText("Ongoing");
  await submitDialog(button(row(page, "checkout"), "Abort"));
  await page.reload();
  await expect(row(page, "checkout")).toContainText("CompleteAbort");
});

test("a stream is created, edited, purged and deleted", async ({ page, server, api }) => {
  await page.goto("/streams");
  await submitDialog(button(page, "Create stream"), { Name: "shop.orders", Subjects: "orders/#", Partitions: "2" });
  expect(await api("GET", "/streams/shop.orders")).toMatchObject({ settings: { max_age_ms: 7 * 86_400_000 } });
  await submitDialog(button(row(page, "shop.orders"), "Edit"), { "Maximum age": "90" });
  expect(await api("GET", "/streams/shop.orders")).toMatchObject({
    partitions: 2,
    settings: { max_age_ms: 90 * 86_400_000 },
  });

  await server.publish("orders/eu", "one shirt");
  await page.getByRole("link", { name: "shop.orders" }).click();
  await expect(row(page, "one shirt")).toBeVisible();
  await submitDialog(button(page, "Purge"));
  await expect(row(page, "one shirt")).toHaveCount(0);
  await submitDialog(button(page, "Delete"));
  await expect(row(page, "_default")).toBeVisible();
  await expect(row(page, "shop.orders")).toHaveCount(0);
});

test("the form of a stream has every setting, and keeps those that are not edited", async ({ page, api }) => {
  await api("PUT", "/streams/jobs", { settings: { retention_policy: "work_queue", dedup_window_ms: 5000 } });
  const { settings } = (await api("GET", "/streams/jobs")) as { settings: object };
  await page.goto("/streams");
  await button(row(page, "jobs"), "Edit").click();
  const form = page.getByRole("dialog").locator("form");
  await form.getByText("More settings").click();
  for (const name of Object.keys(settings)) await expect(form.locator(`[name=${name}]`)).toBeVisible();

  await fill(form, { "Allow direct gets": true, "Republish to": "done.>" });
  await form.locator("[type=submit]").click();
  await expect(form).toHaveCount(0);
  expect(await api("GET", "/streams/jobs")).toMatchObject({
    settings: { ...settings, allow_direct: true, republish_destination: "done.>" },
  });
});

test("a rejected form shows the reason, and a cancelled deletion changes nothing", async ({ page, api }) => {
  await api("PUT", "/streams/orders", {});
  await page.goto("/streams");
  await button(page, "Create stream").click();
  await fill(page, { Name: "orders" });
  await button(page, "Create").click();
  await expect(page.getByRole("alert")).toContainText("exists");
  await button(page, "Cancel").click();
  await button(row(page, "orders"), "Delete").click();
  await button(page, "Cancel").click();
  await api("GET", "/streams/orders");
});

test("a dead letter is inspected and republished", async ({ page, server, api }) => {
  await page.goto("/queues");
  await submitDialog(button(page, "Create queue"), { Name: "failed" });
  await submitDialog(button(page, "Create queue"), {
    Name: "jobs",
    "Maximum messages": "1",
    "Dead-letter queue": "failed",
  });
  await page.goto("/queues?name=jobs&tab=bindings");
  await submitDialog(button(page, "Create binding"), { Filter: "work/#" });
  for (const job of ["first job", "second job"]) await server.publish("work/print", job);
  await deleteRow(page, "work.#");
  await submitDialog(button(page, "Purge"));
  await expect.poll(() => api("GET", "/queues/failed")).toMatchObject({ ready: 1 });

  await page.goto("/queues?name=failed");
  await expect(row(page, "first job")).toContainText("Queue full");
  await submitDialog(button(row(page, "first job"), "Republish"));
  await expect(page.getByText("No messages are ready")).toBeVisible();
  await page.goto("/queues?name=jobs");
  await expect(row(page, " job")).toHaveText([/first job/]);
  await submitDialog(button(page, "Delete"));
  await expect(page.getByRole("row")).toHaveText([/Name/, /failed/]);
});

test("a list is paged and searched, and the URL keeps the view", async ({ page, server }) => {
  for (let number = 100; number < 160; number++) await server.publish(`device/${number}`, "on", "-r");
  await page.goto("/retained");
  await expect(row(page, "device/")).toHaveCount(50);
  await button(page, "Next").click();
  await page.reload();
  await expect(row(page, "device/")).toHaveCount(10);
  await fill(page, { "Search subjects": "107" });
  await expect(row(page, "device/")).toHaveText([/device\/107/]);
});

test("a client is traced and disconnected, and its subscription and session are deleted", async ({ page, server }) => {
  await server.subscribe("sensor-7", "commands/#");
  await page.goto("/connections");
  await button(row(page, "sensor-7"), "Trace").click();
  const tracing = page.waitForResponse(/\/api\/v1\/trace/);
  await button(page, "Start trace").click();
  await tracing;
  await server.publish("commands/reboot", "now");
  await expect(row(page, "commands/reboot").first()).toBeVisible();

  await page.goto("/subscriptions");
  await deleteRow(page, "commands/#");
  await page.goto("/connections");
  const address = await row(page, "sensor-7").locator("code").innerText();
  await submitDialog(button(row(page, "sensor-7"), "Disconnect"));
  await expect(row(page, address)).toHaveCount(0);

  // The ban keeps the client from reconnecting and creating a new session.
  await submitDialog(button(row(page, "sensor-7"), "Ban"));
  await page.goto("/sessions?state=offline");
  await deleteRow(page, "sensor-7");
});
