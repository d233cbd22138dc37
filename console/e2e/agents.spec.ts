import { expect } from "@playwright/test";
import { button, deleteRow, row, submitDialog, test } from "./support/fixtures";

test("a workflow run waits for its agent and is canceled", async ({ page, api }) => {
  await api("POST", "/agents", { name: "writer", capabilities: ["draft"] });
  await api("POST", "/agent-workflows", { name: "article", steps: [{ capability: "draft" }] });
  await api("POST", "/agent-workflows/article/runs", { input: "bees" });

  await page.goto("/agent-runs");
  await page.getByRole("link", { name: "article" }).click();
  await expect(row(page, "capability draft")).toContainText("Queued");
  await submitDialog(button(page, "Cancel run"));
  await expect(row(page, "capability draft")).toContainText("Canceled");

  await page.goto("/agents");
  await expect(row(page, "writer")).toContainText("Online");
  await deleteRow(page, "writer");
});

test("a workflow is created, run, retried and answered", async ({ page }) => {
  const id = "123456789012345678901234567890";
  const steps = [
    { name: "left", ask: "Which id?" },
    { name: "right", ask: "Never asked", after: [], when: [{ value: "user", exists: true }] },
  ];
  await page.goto("/agent-workflows");
  await submitDialog(button(page, "Create workflow"), { Definition: JSON.stringify({ name: "review", steps }) });
  await submitDialog(button(page, "Run"));
  await expect(page.locator(".step-graph a", { hasText: "right" })).toContainText("Skipped");
  await submitDialog(button(page, "Cancel run"));
  await submitDialog(button(page, "Retry"));
  await submitDialog(button(page, "Answer"), { Answer: id });
  await expect(page.locator(".step-graph a", { hasText: "left" })).toContainText("Completed");
  await expect(page.getByRole("region", { name: "Output" }).last()).toContainText(id);
});

test("a task is invoked, canceled and retried", async ({ page, api }) => {
  await api("POST", "/agents", { name: "adder" });
  await page.goto("/agent-tasks");
  await submitDialog(button(page, "Invoke"), { Name: "adder", Input: '{"terms": [1.10, 2]}' });
  await expect(page.getByRole("region", { name: "Input" })).toContainText("1.10");
  await submitDialog(button(page, "Cancel task"));
  await submitDialog(button(page, "Retry"));
  await expect(page.getByText("Retry of")).toBeVisible();

  await page.goto("/agent-tasks?state=canceled");
  await expect(row(page, "adder")).toContainText("Canceled");
});

test("a failed task shows its saved steps, which its retry keeps", async ({ page, api, server }) => {
  await server.natsRequest("$mq9.AI.API.AGENT.REGISTER", { name: "essayist" });
  const { task_id } = (await api("POST", "/agent-tasks", { agent: "essayist" })) as { task_id: string };
  const fetched = await server.natsRequest("$mq9.AI.MSG.FETCH.agent.essayist", { deliver: "earliest" });
  const { reply_to } = JSON.parse(atob(fetched.messages[0].payload));
  await server.natsRequest(reply_to, { step: "outline#1", result: { title: "Bees" } });
  await server.natsRequest(reply_to, { step: "essay#1", failure: "overloaded" });
  await server.natsRequest(reply_to, { error: "the model has failed" });

  await page.goto(`/agent-tasks?name=${task_id}`);
  await expect(page.getByText("essay#1: overloaded")).toBeVisible();
  await expect(row(page, "outline#1")).toContainText("This task");

  await submitDialog(button(page, "Retry"));
  await expect(row(page, "outline#1")).toContainText("An earlier task");
  await page.getByRole("link", { name: "outline#1" }).click();
  await expect(page.getByRole("region", { name: "outline#1" })).toContainText("Bees");
});
