/** The routes that the payloads of a bucket stream can take. */
export const bucketRoutesEn = {
  title: "Bucket",
  share: (percent: number) => `${percent} % went to the bucket`,
  none: "Nothing has been written since the leader started.",
  route: "Route",
  advice: "Advice",
  routes: {
    staged: { name: "Written to the bucket", advice: "" },
    quiet: {
      name: "Replicated: little traffic",
      advice: "Nothing needs to change: at this rate, replication costs less.",
    },
    small_batch: { name: "Replicated: small batches", advice: "Let the producers send batches of at least 1 KiB." },
    conflict: {
      name: "Replicated: another write could not wait",
      advice: "Keep these messages apart from other streams and data shards in queues and transactions.",
    },
    slow_store: { name: "Replicated: slow store", advice: "Check the object store, which has failed or was too slow." },
    backlog: {
      name: "Replicated: too many staged objects",
      advice: "Raise tier.disk_cache_bytes, and check the alarm object_tier.",
    },
    memory: { name: "Replicated: too little memory", advice: "Raise storage.max_pending_bytes, or add data shards." },
  },
};
