import { MutationCache, QueryCache, QueryClient, useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { selectedTenant } from "@/lib/url";
import { api, hasCode, type Input, type Output, type Path } from "./client";

export const LOGIN_KEY = ["login"];
export const REFRESH_MS = 3000;
/** The server ends a page when its time budget is spent, so a search can return several empty pages in a row. */
const MAX_EMPTY_PAGES = 20;
/** The server reads the history of all clients for these lists, so they are refreshed less often. */
const COSTLY_LISTS: string[] = ["/clients", "/client-problems"];
const COSTLY_REFRESH_MS = 30_000;

function checkLogin(error: Error) {
  if (hasCode(error, "unauthenticated")) void queryClient.invalidateQueries({ queryKey: LOGIN_KEY });
}

export const queryClient: QueryClient = new QueryClient({
  defaultOptions: {
    queries: {
      retry: false,
      // The server may be on this machine, so the browser's offline state says nothing about it.
      networkMode: "always",
      // The audit log records each denied request, so a denied request is not repeated.
      refetchInterval: ({ state, queryKey: [, path] }) =>
        !hasCode(state.error, "permission_denied") &&
        (COSTLY_LISTS.includes(String(path)) ? COSTLY_REFRESH_MS : REFRESH_MS),
      refetchOnWindowFocus: false,
    },
    mutations: { networkMode: "always" },
  },
  queryCache: new QueryCache({ onError: checkLogin }),
  mutationCache: new MutationCache({ onError: checkLogin, onSuccess: () => void queryClient.invalidateQueries() }),
});

/** Reads a resource and keeps it up to date, unless `poll` is false. */
export function useGet<P extends Path<"get">>(path: P, input: Input<"get", P>, { enabled = true, poll = true } = {}) {
  return useQuery({
    queryKey: [selectedTenant(), path, input],
    queryFn: () => api.get(path, input),
    enabled,
    ...(!poll && { refetchInterval: false }),
  });
}

/** Returns a number that grows with each change that the user makes, for data that is not a query. */
export function useChangeCount() {
  const [count, setCount] = useState(0);
  useEffect(
    () =>
      queryClient.getMutationCache().subscribe((event) => {
        if (event.type === "updated" && event.action.type === "success") setCount((count) => count + 1);
      }),
    [],
  );
  return count;
}

interface Page<Item> {
  items: Item[];
  next?: string | null;
  /** Whether the server has left items out. Only some lists report it. */
  is_partial?: boolean;
}

export type ListPath = {
  [P in Path<"get">]: "after" extends keyof ListQuery<P> ? P : never;
}[Path<"get">];
export type ListQuery<P extends Path<"get">> =
  Input<"get", P> extends { query?: infer Query } ? NonNullable<Query> : never;
export type ListItem<P extends ListPath> = Output<"get", P> extends { items: (infer Item)[] } ? Item : never;

/** The values of the placeholders in the path of a list. */
export type PathParams = Record<string, string>;

async function fetchPage<P extends ListPath>(path: P, query: ListQuery<P>, pathParams: PathParams) {
  const read = async (more: object) => {
    const input = { path: pathParams, query: { ...query, ...more } };
    return (await api.get(path, input as unknown as Input<"get", P>)) as Page<ListItem<P>>;
  };
  let page = await read({});
  for (let empty = 0; page.items.length === 0 && page.next && empty < MAX_EMPTY_PAGES; empty++) {
    page = await read({ after: page.next });
  }
  return page;
}

/** Reads one page of a list. The previous page stays visible until the next one arrives. */
export function usePage<P extends ListPath>(
  path: P,
  query: ListQuery<P>,
  { enabled = true, pathParams = {} }: { enabled?: boolean; pathParams?: PathParams } = {},
) {
  return useQuery({
    queryKey: [selectedTenant(), path, "page", query, pathParams],
    queryFn: () => fetchPage(path, query, pathParams),
    placeholderData: (previous) => previous,
    enabled,
  });
}

/** Converts search text to a `match` glob. Text without `*` matches anywhere in a name. */
export const toGlob = (search: string) =>
  search === "" || search.includes("*") ? search : `*${search.replaceAll("\\", "\\\\")}*`;
