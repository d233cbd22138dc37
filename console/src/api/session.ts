import { useQuery } from "@tanstack/react-query";
import { createContext, use } from "react";
import { withPrefix } from "@/lib/url";
import { api, type Schema, setCsrfToken } from "./client";
import { LOGIN_KEY } from "./queries";

/** An area of the admin API. Grants of the kind `admin` name these areas. */
export type Area =
  | "alarms"
  | "audit"
  | "backups"
  | "bans"
  | "cluster"
  | "config"
  | "connections"
  | "connector-definitions"
  | "connectors"
  | "metrics"
  | "pipelines"
  | "policies"
  | "quotas"
  | "roles"
  | "sites"
  | "storage"
  | "tenants"
  | "trace"
  | "usage"
  | "users";

/** Polls the login status, which also detects a server that is down and a session that has ended. */
export function useLoginStatus() {
  return useQuery({
    queryKey: LOGIN_KEY,
    queryFn: async () => {
      const status = await api.get("/login", {});
      setCsrfToken(status.session?.csrf_token ?? "");
      return status;
    },
  });
}

export const IdentityContext = createContext<Schema<"WhoAmI"> | undefined>(undefined);

/** Returns the caller's permissions. They only hide controls; the server checks every request. */
export function usePermissions() {
  const identity = use(IdentityContext);
  return {
    /** The named tenant to which the caller is confined, or "". */
    ownTenant: identity?.tenant ?? "",
    canDescribe: (area?: Area) => !area || Boolean(identity?.can_describe.includes(area)),
    canAlter: (area?: Area) => !area || Boolean(identity?.can_alter.includes(area)),
  };
}

export async function logOut() {
  await api.delete("/login", {});
  // Loading the page again removes the user's data from memory.
  location.assign(withPrefix("/login"));
}
