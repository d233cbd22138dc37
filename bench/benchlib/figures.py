"""Extracts, compares and formats the figures of benchmark runs."""

import contextlib
import statistics

MEGABYTE = 1_000_000


def values(runs, pick):
    """Returns the value that `pick` extracts from each successful run."""
    found = []
    for one in runs:
        with contextlib.suppress(KeyError, TypeError):
            value = pick(one)
            if value is not None:
                found.append(value)
    return found


def spread(numbers, form="{:,.0f}"):
    if not numbers:
        return "failed"
    median = form.format(statistics.median(numbers))
    if len(numbers) == 1:
        return median
    return f"{median} ({form.format(min(numbers))} to {form.format(max(numbers))})"


def rate(one):
    return one["traffic"]["arrived_per_second"]


def per_cpu(one):
    return one["server"]["messages_per_cpu_second"]


def latency(key):
    return lambda one: one["traffic"]["latency"][key]


def ratios(ours, theirs, pick):
    """Returns the ratio of robust-server to the reference server for each round."""
    found = []
    for mine, other in zip(ours, theirs):
        pair = values([mine, other], pick)
        if len(pair) == 2 and pair[1]:
            found.append(pair[0] / pair[1])
    return found


def verdict(reached, text):
    return f"{'reached' if reached else 'MISSED'}: {text}"


def figure(title, value, form, limit=None, minimum=None):
    """Returns a row of a table with the columns for a measurement, its result, its target and the verdict."""
    if limit is not None:
        return [title, form.format(value), f"at most {form.format(limit)}", "met" if value <= limit else "MISSED"]
    if minimum is not None:
        return [title, form.format(value), f"at least {form.format(minimum)}", "met" if value >= minimum else "MISSED"]
    return [title, form.format(value), "", ""]


def brief(result):
    if "error" in result:
        return result["error"]
    traffic, server = result["traffic"], result.get("server") or {}
    per_cpu = server.get("messages_per_cpu_second") or 0
    lost = f", lost {traffic['lost']}" if traffic["lost"] else ""
    return f"{traffic['arrived_per_second']:,.0f}/s, {per_cpu:,.0f} per CPU s{lost}"
