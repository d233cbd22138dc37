"""Judges the samples and the logs of a run. Each check prints its part of the report and returns its failures."""

import re
from collections import Counter

import trend

WARM_UP_FRACTION = 0.25
# The warm-up of a shorter run ends before the steady state, so its trends are only reported.
JUDGED_MINUTES = 40
# The longest time without progress of a client, in seconds. The slowest one reads the archive every 40 s at the latest.
STALL_SECONDS = 75
# The metrics that show that the limits, the TTLs and the object tier were at work.
COUNTERS = (
    'storage_removed_records_total{reason="max_age"}',
    'storage_removed_records_total{reason="max_bytes"}',
    'storage_removed_records_total{reason="max_records"}',
    "broker_queue_length_dropped_total",
    "broker_queue_expired_total",
    "broker_dead_lettered_total",
    "broker_session_messages_expired_total",
    "broker_sessions_expired_total",
    "broker_transactions_committed_total",
    "broker_transactions_aborted_total",
    "queues_deleted_total",
    "mailbox_messages_expired_total",
    "mailbox_messages_dead_lettered_total",
    "rocketmq_messages_dead_lettered_total",
    "agent_tasks_finished_total",
    "storage_flushes_total",
    "storage_checkpoints_total",
    "storage_erasures_total",
    "storage_tier_evicted_bytes_total",
    'object_store_requests_total{store="tier",operation="put"}',
    'object_store_requests_total{store="tier",operation="get"}',
    'object_store_requests_total{store="tier",operation="delete"}',
)
# The patterns of the warnings that the test provokes. No error is ever expected.
EXPECTED_WARNINGS = {
    # limits.StreamLimits publishes to a full stream.
    "full stream": r"limit of records per stream reached",
    # messaging.Mailbox and limits.MailboxLimits keep their mailboxes at the limit.
    "full mailbox": r"limit of messages per mailbox reached",
    # A queue of limits.py has a length limit and no dead-letter exchange.
    "full queue": r"dropped a message of queue \S*overflow\S*: the queue has reached its length limit",
    # limits.RocketMqRetries never acknowledges.
    "dead letter": r"of topic poison to %DLQ%failing after its last retry",
    # A message of limits.MessageExpiry can expire between its read and its delivery. No other one has this size.
    "expired message": r"dropped a message for a mqtt client: it has expired .* bytes=500 ",
    # The nodes, the S3 server and other programs share one disk. A second, at which the alarm begins, is a failure.
    "fsync below 1 s": r"WAL fsync took unusually long took_ms=\d{1,3} ",
}
# These warnings are expected only before the load begins.
STARTUP_WARNINGS = {
    # The nodes start one after another.
    "startup": r"cannot reach a node of the cluster: .*Connection refused",
    # The replicas of a new shard begin empty.
    "first copy": r'entries behind.* alarm="replica_lag"',
    # SeaweedFS can still fail a request in the seconds after it has stored its first object.
    "S3 startup": r"failed to test s3://.* 500 Internal Server Error",
}
LOG_LINE = re.compile(r"\S+\s+(TRACE|DEBUG|INFO|WARN|ERROR)\s+(.*)")


def warm_up_seconds(minutes):
    return minutes * 60 * WARM_UP_FRACTION


def values_since(points, start):
    return [value for seconds, value in points if seconds >= start]


def display(name, value):
    return f"{value / trend.MIB:.2f} MiB" if name.endswith("_bytes") else f"{value:.1f}".removesuffix(".0")


def check_trends(sampler, start, is_judged):
    """Compares the samples after the warm-up, which ends `start` seconds into the run."""
    failures = []
    print(f"\n{'Lower quartile after the warm-up':<38}{'first third':>13}{'last third':>13}{'limit':>13}")
    for name, allowance in sampler.allowances.items():
        values = values_since(sampler.series[name], start)
        if not values:
            failures.append(f"{name} has no samples after the warm-up")
            continue
        found = trend.measure(values, allowance)
        first, last, limit = (display(name, value) for value in (found.first, found.last, found.limit))
        print(f"{name:<38}{first:>13}{last:>13}{limit:>13}{'  grows' if found.grows else ''}")
        if found.grows and is_judged:
            failures.append(f"{name} has grown from {first} to {last}")
    return failures


def longest_stall(points):
    """Returns the longest time in seconds for which a count has not changed."""
    longest, (since, before) = 0, points[0]
    for seconds, value in points:
        if value != before:
            since, before = seconds, value
        longest = max(longest, seconds - since)
    return longest


def check_progress(sampler):
    stalls = {name: longest_stall(sampler.series[name]) for name in sorted(sampler.progress)}
    counts = (f"{name.removeprefix('progress of ')} {sampler.last(name)}" for name in stalls)
    print(f"\nProgress: {', '.join(counts)}")
    print(f"Clients and resources with new names: {sampler.last('created')}")
    return [
        f"no {name} for {seconds:.0f} s"
        for name, seconds in stalls.items()
        if seconds > STALL_SECONDS or not sampler.last(name)
    ]


def check_counters(sampler, minutes):
    """Each counter must rise in both of the windows that the trends compare, or at any time in a short run."""
    failures = []
    print()
    for name in COUNTERS:
        points = sampler.series[name]
        print(f"{name:<64}{sampler.last(name):>13.0f}")
        windows = [[value for _, value in points]]
        if minutes >= JUDGED_MINUTES:
            windows = trend.outer_thirds(values_since(points, warm_up_seconds(minutes)))
        if any(window[-1] <= window[0] for window in windows):
            failures.append(f"robust_{name} has not risen, so the load has not had its intended effect")
    return failures


def check_alarms(sampler):
    print(f"\nAlarms during the run: {', '.join(sorted(sampler.past_alarms)) or 'none'}")
    return [f"{alarm} is still active" for alarm in sorted(sampler.alarms)]


def check_log(node, startup_lines, warnings=EXPECTED_WARNINGS):
    """Fails for errors, unexpected warnings, and lines without a level, such as those of a panic."""
    expected, unexpected, examples = Counter(), Counter(), {}
    lines = re.sub(r"\x1b\[[0-9;]*m", "", node.log()).splitlines()
    for number, line in enumerate(lines):
        found = LOG_LINE.match(line)
        level, text = found.groups() if found else (None, line)
        patterns = STARTUP_WARNINGS | warnings if number < startup_lines else warnings
        cause = next((name for name, pattern in patterns.items() if re.search(pattern, text)), None)
        if level == "WARN" and cause:
            expected[cause] += 1
        elif level in ("WARN", "ERROR", None):
            # Lines that differ only in their numbers and ids are reported once.
            kind = level, re.sub(r"\w*\d\w*", "", text)
            unexpected[kind] += 1
            examples.setdefault(kind, line)
    causes = ", ".join(f"{cause} {count}" for cause, count in expected.items()) or "none"
    print(f"Log of {node}: {len(lines)} lines, {unexpected.total()} unexpected; expected warnings: {causes}")
    return [f"{node} has logged {count} times: {examples[kind]}" for kind, count in unexpected.most_common(10)]
