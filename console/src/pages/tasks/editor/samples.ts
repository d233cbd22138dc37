// The real messages from which the editor takes its fields and its rows.

import { useQuery } from "@tanstack/react-query";
import { api } from "@/api/client";
import { selectedTenant } from "@/lib/url";
import type { Message } from "../../messages/MessageDialog";

export type Sample = Message & { subject: string };

export const hasSubject = <M extends Message>(message: M): message is M & Sample => message.subject != null;

async function loadSamples(filter: string, subjectCount: number, countPerSubject: number): Promise<Sample[]> {
  const query = { filter, limit: subjectCount };
  const [stored, retained] = await Promise.all([api.get("/subjects", { query }), api.get("/retained", { query })]);

  // The list has a subject once for each of its partitions.
  const subjects = new Set(stored.items.map(({ name }) => name));
  const newestOf = async (subject: string) => {
    const { items } = await api.get("/subject/records", { query: { subject, limit: countPerSubject } });
    return items.toReversed().map((record) => ({ ...record, subject }));
  };
  const records = await Promise.all([...subjects].map(newestOf));

  const onlyRetained = retained.items.filter(hasSubject).filter(({ subject }) => !subjects.has(subject));
  return [...records.flat(), ...onlyRetained.slice(0, subjectCount - subjects.size)];
}

/** Reads the newest messages of the first subjects that match a filter. They do not change while a form is open. */
export function useSamples(filter: string, subjectCount: number, countPerSubject: number) {
  return useQuery({
    queryKey: [selectedTenant(), "samples", filter, subjectCount, countPerSubject],
    queryFn: () => loadSamples(filter, subjectCount, countPerSubject),
    placeholderData: (previous) => previous,
    enabled: filter !== "",
    refetchInterval: false,
    staleTime: "static",
    gcTime: 0,
  });
}
