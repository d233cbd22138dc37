// The server keeps no history, so the browser collects samples while the overview is open.

import { useQuery } from "@tanstack/react-query";
import { api, type Schema } from "@/api/client";

export type Sample = Schema<"Overview">;
export type Counter = (sample: Sample) => number;

const INTERVAL_MS = 1000;
const HISTORY_MS = 5 * 60_000;
/** A rate is the average over this many intervals. */
const SMOOTHING = 3;

export interface Samples {
  /** The samples of the last minutes, oldest first. */
  history: Sample[];
  latest: Sample;
}

export function useSamples() {
  return useQuery({
    queryKey: ["samples"],
    queryFn: async ({ client, queryKey }): Promise<Samples> => {
      const latest = await api.get("/overview", {});
      // A restart resets the counters, so the samples of the previous process are dropped.
      const earlier = (client.getQueryData<Samples>(queryKey)?.history ?? []).filter(
        ({ started_ms, time_ms }) => started_ms === latest.started_ms && time_ms > latest.time_ms - HISTORY_MS,
      );
      return { history: [...earlier, latest], latest };
    },
    refetchInterval: INTERVAL_MS,
    structuralSharing: false,
  });
}

/** Returns the increase of a counter per second, at the sample `index`. */
export function rateOf(history: Sample[], counter: Counter, index = history.length - 1): number {
  // The first sample has no predecessor, so it takes the rate of the second.
  const [from, to] = [history[Math.max(0, index - SMOOTHING)], history[Math.max(1, index)]];
  if (!from || !to || to.time_ms <= from.time_ms) return 0;
  return (Math.max(0, counter(to) - counter(from)) * 1000) / (to.time_ms - from.time_ms);
}

export type TrafficField = Exclude<keyof Schema<"ProtocolTraffic">, "protocol">;

/** Returns the sum of some fields of one protocol. */
export function traffic(protocol: string, ...fields: TrafficField[]): Counter {
  return ({ protocols }) => {
    const counters = protocols.find((each) => each.protocol === protocol);
    return fields.reduce((sum, field) => sum + (counters?.[field] ?? 0), 0);
  };
}
