import { useEffect, useState } from "react";

/** Returns `value` once it has stopped changing, so that typing does not send a request for each key. */
export function useDebounced(value: string, delayMs = 200): string {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), delayMs);
    return () => clearTimeout(timer);
  }, [value, delayMs]);
  return settled;
}
