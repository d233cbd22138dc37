import { hasCode } from "@/api/client";
import { usePermissions } from "@/api/session";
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

/** The users and roles that the administrator of a tenant creates have names that end with `@TENANT`. */
export function useNewName() {
  const { ownTenant } = usePermissions();
  const suffix = ownTenant && `@${ownTenant}`;
  return {
    suffix,
    hint: suffix ? t.tenants.nameSuffix(suffix) : undefined,
    complete: (name: string) => (name.endsWith(suffix) ? name : name + suffix),
  };
}
