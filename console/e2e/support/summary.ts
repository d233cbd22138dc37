import type { Reporter, TestCase, TestResult } from "@playwright/test/reporter";

/** Prints the result line that `.ci/run` counts. */
export default class Summary implements Reporter {
  private passed = 0;
  private failed = 0;

  onTestEnd(_test: TestCase, { status }: TestResult) {
    if (status === "passed") this.passed += 1;
    else this.failed += 1;
  }

  async onExit() {
    console.log(`${this.passed} passed, ${this.failed} failed`);
  }
}
