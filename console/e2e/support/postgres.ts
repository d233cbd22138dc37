import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { promisify } from "node:util";
import { expect } from "@playwright/test";
import { test as base } from "./fixtures";
import { PYTHON, ROOT, reservePort } from "./server";

interface Postgres {
  /** The host and the port. */
  address: string;
  user: string;
  password: string;
  /** Runs SQL, and returns one line for each row. */
  execute: (statement: string) => Promise<string[]>;
}

const LOGIN = { user: "robust", password: "correct horse" };

/** Adds a private PostgreSQL server, whose database is `postgres`. */
export const test = base.extend<{ postgres: Postgres }>({
  // biome-ignore lint/correctness/noEmptyPattern: Playwright reads the dependencies of a fixture from this pattern.
  postgres: async ({}, use) => {
    const port = String(await reservePort(0));
    const script = join(ROOT, "examples/support/postgres.py");
    const server = spawn(PYTHON, [script, port], { stdio: ["ignore", "ignore", "inherit"] });

    const env = { ...process.env, PGHOST: "127.0.0.1", PGPORT: port, PGUSER: LOGIN.user, PGPASSWORD: LOGIN.password };
    const execute = async (statement: string) => {
      const { stdout } = await promisify(execFile)("psql", ["-XAtq", "postgres", "-c", statement], { env });
      return stdout.split("\n").filter(Boolean);
    };
    try {
      await expect(() => execute("SELECT 1")).toPass({ intervals: [200], timeout: 30_000 });
      await use({ address: `127.0.0.1:${port}`, ...LOGIN, execute });
    } finally {
      if (server.kill()) await once(server, "exit");
    }
  },
});
