import { hasCode } from "@/api/client";
import { t } from "@/i18n";

/** Fails unless `read` finds nothing. PUT also replaces, so a create dialog checks the name first. */
export async function ensureAbsent(name: string, read: Promise<unknown>) {
  try {
    await read;
  } catch (error) {
    if (hasCode(error, "not_found")) return;
    throw error;
  }
  throw new Error(t.common.exists(name));
}
