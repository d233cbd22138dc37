import type { Schema } from "@/api/client";

type Settings = Required<Schema<"StreamSettings">>;

/** The label of a setting, under the name of the input that its type needs. */
type Label<Value> = [Value] extends [boolean]
  ? { flag: string }
  : [Value] extends [number | null]
    ? { number: string }
    : [Value] extends [string]
      ? { choice: string; options: Record<Value, string> }
      : { text: string };

/** The form of a stream has one field for each entry. The type requires every setting of the API. */
export const streamSettingsEn: { [Name in keyof Settings]: Label<Settings[Name]> } = {
  retention_policy: {
    choice: "Retention policy",
    options: { limits: "Limits", interest: "Interest", work_queue: "Work queue" },
  },
  max_age_ms: { number: "Maximum age" },
  max_bytes: { number: "Maximum size" },
  max_records: { number: "Maximum records" },
  max_per_subject: { number: "Maximum records per subject" },
  discard: {
    choice: "When full",
    options: { old: "Discard the oldest messages", new: "Reject new messages" },
  },
  discard_new_per_subject: { flag: "Reject messages when their subject is full" },
  discard_unread: { flag: "With interest retention, discard records that no consumer needs" },
  cleanup: {
    choice: "Cleanup policy",
    options: { delete: "Delete", compact: "Compact", both: "Compact and delete" },
  },
  delete_retention_ms: { number: "Tombstone retention" },
  min_compaction_lag_ms: { number: "Minimum compaction lag" },
  max_compaction_lag_ms: { number: "Maximum compaction lag" },
  min_dirty_percent: { number: "Compaction threshold (%)" },
  max_message_bytes: { number: "Maximum message size" },
  max_consumers: { number: "Maximum consumers" },
  max_pinned_bytes: { number: "Maximum pinned size" },
  max_pinned_age_ms: { number: "Maximum pinned time" },
  local_max_age_ms: { number: "Age on the local disk" },
  local_max_bytes: { number: "Size on the local disk" },
  bucket: { flag: "Write payloads straight to the bucket (cheaper and slower)" },
  dedup_window_ms: { number: "Deduplication window" },
  first_offset: { number: "First offset" },
  message_ttl: {
    choice: "Messages with a TTL",
    options: { skip: "Skip when expired", reject: "Reject", remove: "Delete when expired" },
  },
  schema: { text: "Schema subject" },
  compress: { flag: "Compress records" },
  transform_source: { text: "Transform from" },
  transform_destination: { text: "Transform to" },
  republish_source: { text: "Republish from" },
  republish_destination: { text: "Republish to" },
  republish_headers_only: { flag: "Republish only the headers" },
  allow_rollup: { flag: "Allow rollups" },
  allow_schedules: { flag: "Allow scheduled messages" },
  allow_direct: { flag: "Allow direct gets" },
  no_ack: { flag: "Do not acknowledge NATS messages" },
  counter: { flag: "Accept only counter increments (permanent)" },
  deny_delete: { flag: "Forbid deleting records (permanent)" },
  deny_purge: { flag: "Forbid purging (permanent)" },
  sealed: { flag: "Seal against all changes (permanent)" },
};
