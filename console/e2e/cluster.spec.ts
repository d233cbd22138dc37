import { expect } from "@playwright/test";
import { row, test } from "./support/fixtures";

test("the nodes of a cluster are listed with the leader and their lag", async ({ page }) => {
  await page.goto("/cluster");
  await expect(page.getByText("This server is a single node")).toBeVisible();

  const node = { address: "10.0.0.1:7400", roles: ["meta"], replica: "voter", version: "0.1.0", lag_entries: 0 };
  const nodes = [
    { ...node, name: "first", leader: true, leads: [0], online: true, in_sync: true },
    { ...node, name: "second", leader: false, leads: [], online: false, in_sync: false, lag_entries: 42 },
  ];
  const replicas = [{ node: "third", voter: true, in_sync: true, lag_entries: 0 }];
  const shards = [{ id: 1, leader: "third", replicas, partitions: 12, bytes: 0, appended_records: 0 }];
  const state = { enabled: true, state: "available", node: "first", leader: "first", term: 2, commit_index: 99 };
  const json = { ...state, nodes, shards };
  await page.route("**/api/v1/cluster", (route) => route.fulfill({ json }));
  await page.reload();
  await expect(row(page, "first").first()).toContainText("Leader");
  await expect(row(page, "second").first()).toContainText("Offline");
  await expect(row(page, "second").first()).toContainText("42");
  await expect(page.getByRole("region", { name: "Data shards" })).toContainText("12");
});

test("each node shows its load, and whether it can be stopped", async ({ page }) => {
  const node = { address: "10.0.0.1:7400", roles: ["meta"], replica: "voter", online: true, in_sync: true };
  const load = {
    cpu_percent: 140,
    memory_resident_bytes: 3 * 2 ** 20,
    disk_free_bytes: 5 * 2 ** 30,
    connections: 12,
    published_per_second: 34,
    delivered_per_second: 56,
  };
  const nodes = [
    { ...node, name: "first", leads: [0, 2], load, stoppable: false, stop_risk: "shard 2 needs 2 of its 3 voters" },
    { ...node, name: "second", leads: [], stoppable: true, slowness: "its disk did not respond" },
  ];
  const json = { enabled: true, state: "no_home_leader", node: "first", leader: "first", nodes, shards: [] };
  await page.route("**/api/v1/cluster", (route) => route.fulfill({ json }));
  await page.goto("/cluster");

  await expect(page.getByText("Shard 1 has no leader")).toBeVisible();
  await expect(row(page, "first").first()).toContainText(/Needed for a quorum.*shard 2 needs 2 of its 3 voters/);
  await expect(row(page, "second").first()).toContainText(/Slow.*its disk did not respond.*Yes/);
  const cells = row(page, "first").last().getByRole("cell");
  await expect(cells).toHaveText(["first", "0, 2", "140%", "3 MiB", "5 GiB", "12", "34", "56"]);
});

test("a replica that is catching up shows the remaining bytes and time", async ({ page }) => {
  const catching_up = [
    { shard: 1, node: "second", remaining_bytes: 5 * 2 ** 30, remaining_ms: 120_000, blocks_shard: true },
  ];
  const json = { enabled: true, state: "no_home_leader", node: "first", nodes: [], shards: [], catching_up };
  await page.route("**/api/v1/cluster", (route) => route.fulfill({ json }));
  await page.goto("/cluster");

  await expect(page.getByText("A shard has a quorum")).toBeVisible();
  await expect(row(page, "second").getByRole("cell")).toHaveText(["second", "1", "5 GiB", /^2 min/]);
});
