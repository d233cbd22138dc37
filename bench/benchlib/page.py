"""Writes the chart and the first sections of docs/benchmarks.md from the stored results of bench/compare.py."""

import html
import math
import statistics

from .environment import ROOT
from .figures import MEGABYTE, spread
from .section import load_results, read_page, write_page

KIND = "comparison"
CHART = ROOT / "docs" / "images" / "benchmarks.svg"
DETAILS = "Details of the comparison"
NAMES = {
    "mosquitto": "Mosquitto",
    "nats-server": "nats-server",
    "kafka": "Kafka",
    "rabbitmq": "RabbitMQ",
    "nats": "NATS CLI",
    "perftest": "PerfTest",
}
SYNCS = {"RobustMQ": "only RobustMQ", "both": "both", "neither": "neither"}
METRICS = {"per_cpu": "messages per CPU second", "rate": "messages per second"}


def measured(results):
    return [scenario for scenario in results["scenarios"].values() if scenario["rounds"]]


def samples(scenario, side, metric):
    return [runs[side][metric] for runs in scenario["rounds"]]


def median(scenario, side, metric):
    return statistics.median(samples(scenario, side, metric))


def ratio(scenario, metric, other="peer"):
    """Returns RobustMQ's median divided by the other server's."""
    return median(scenario, "robustmq", metric) / median(scenario, other, metric)


def short(number):
    """Formats a number with three significant digits, as in 1.25M or 53.0k."""
    number = float(f"{number:.3g}")
    for unit, suffix in ((1e6, "M"), (1e3, "k")):
        if number >= unit:
            return f"{number / unit:#.3g}".rstrip(".") + suffix
    return f"{number:.0f}"


def times(factor):
    return f"{factor:.2f}" if factor < 2 else f"{factor:.1f}"


def table(header, rows):
    return "\n".join("| " + " | ".join(cells) + " |" for cells in [header, ["---"] * len(header), *rows])


def pair(ours, theirs, form, less_is_better=False):
    """Formats both values, and the peer's in bold if it is the better one."""
    behind = theirs < ours if less_is_better else theirs > ours
    return f"{form(ours)} / " + (f"**{form(theirs)}**" if behind else form(theirs))


def megabytes(count):
    return f"{count / MEGABYTE:,.0f}"


def main_table(results):
    rows = []
    for scenario in measured(results):
        row = [scenario["title"], NAMES[scenario["peer"]], SYNCS[scenario["syncs"]]]
        for metric, form in (("rate", short), ("per_cpu", short), ("peak_rss", megabytes)):
            both = [median(scenario, side, metric) for side in ("robustmq", "peer")]
            row.append(pair(*both, form, less_is_better=metric == "peak_rss"))
        rows.append(row)
    return table(["Scenario", "Peer", "Syncs to disk", "Messages/s", "Messages per CPU second", "Memory, MB"], rows)


def losses(results):
    """Returns a sentence that names each scenario in which the peer is ahead."""
    parts = []
    for metric, name in METRICS.items():
        behind = [one for one in measured(results) if ratio(one, metric) < 1]
        if behind:
            parts.append(
                f"in {name} for " + "; ".join(f"{one['title']} ({times(ratio(one, metric))}×)" for one in behind)
            )
    return " ".join(f"RobustMQ is behind {part}." for part in parts)


def failures(results):
    found = [
        f"- {one['title']} failed with `{one['error']}`" for one in results["scenarios"].values() if "error" in one
    ]
    if "error" in results.get("footprint", {}):
        found.append(f"- The footprint measurement failed with `{results['footprint']['error']}`")
    return "\n".join(found)


def footprint(results):
    found = results.get("footprint", {})
    if "ready_ms" not in found:
        return ""
    rows = []
    for title, protocol, key, form in (
        ("Idle server, MB", "mqtt", "idle", lambda count: f"{count / MEGABYTE:.1f}"),
        ("Idle server, MB", "nats", "idle", lambda count: f"{count / MEGABYTE:.1f}"),
        (f"Each of {found['connections']:,} idle subscribers, bytes", "mqtt", "connection", "{:,.0f}".format),
        (f"Each of {found['connections']:,} idle subscribers, bytes", "nats", "connection", "{:,.0f}".format),
        (f"Each of {found['retained']:,} retained messages, bytes", "mqtt", "retained", "{:,.0f}".format),
    ):
        both = [found[protocol][side][key] for side in ("robustmq", "peer")]
        rows.append([title, "Mosquitto" if protocol == "mqtt" else "nats-server", pair(*both, form, True)])
    return (
        f"{table(['Resident memory', 'Peer', 'RobustMQ / peer'], rows)}\n\n"
        f"RobustMQ listens for MQTT, Kafka, NATS and AMQP here. It is ready {found['ready_ms']:.0f} ms after its start (target: 100 ms)."
    )


def paragraphs(*texts):
    return "\n\n".join(filter(None, texts))


def head(results):
    """Returns the page up to its first section."""
    if not results:
        return "# Benchmarks\n\nRun `make bench` to compare RobustMQ with Mosquitto, nats-server, Kafka and RabbitMQ."
    versions = ", ".join(
        f"{name} {results['versions'][key]}" for key, name in NAMES.items() if key in results["versions"]
    )
    host = "{cpu}, {cores} cores, {memory_gb} GB, {system}".format(**results["machine"])
    return paragraphs(
        "# Benchmarks",
        "![RobustMQ's throughput as a multiple of that of the other brokers; the table has the figures](images/benchmarks.svg)",
        "Each cell shows RobustMQ / the peer, and a bold figure means that the peer is better. A server that syncs to\n"
        "disk calls fsync before it acknowledges a message.",
        main_table(results),
        losses(results),
        failures(results),
        f"- Build: commit {results['commit']}, {'with' if results['pgo'] else 'without'} profile-guided optimization (PGO),"
        f" measured on {results['date']}\n- Machine: {host}, shared by the server and the load generator\n- Versions: {versions}",
    )


def details(results):
    if not results:
        return "There are no stored results."
    rows = []
    for scenario in measured(results):
        for side, name in (("robustmq", "RobustMQ"), ("peer", NAMES[scenario["peer"]])):
            lost = sum(runs[side].get("lost", 0) for runs in scenario["rounds"])
            cells = [spread(samples(scenario, side, metric)) for metric in ("rate", "per_cpu")]
            cells += [f"{lost:,}", f"{max(samples(scenario, side, 'steal')):.1%}"]
            rows.append([scenario["title"], name, str(len(scenario["rounds"])), *cells])
    return paragraphs(
        footprint(results),
        "The next table shows the median of all rounds (lowest to highest). Steal time is the highest share of a round\n"
        "in which the hypervisor withheld a core.",
        table(["Scenario", "Server", "Rounds", "Messages/s", "Messages per CPU second", "Lost", "Steal time"], rows),
        table(["Scenario", "Load"], [[one["title"], f"`{one['command']}`"] for one in results["scenarios"].values()]),
    )


def summary(results):
    """Returns the text for the terminal, which includes the baseline."""
    rows = []
    for one in measured(results):
        if "baseline" in one["rounds"][0]:
            cells = [short(median(one, "baseline", metric)) for metric in ("rate", "per_cpu")]
            rows.append([one["title"], *cells, times(ratio(one, "per_cpu", "baseline"))])
    header = ["Baseline", "Messages/s", "Messages per CPU second", "Server / baseline, per CPU second"]
    return paragraphs(
        main_table(results), losses(results), footprint(results), rows and table(header, rows), failures(results)
    )


# The chart has its own background, so it is legible even if the page does not follow the system's color scheme.
STYLE = """\
svg { --back: #ffffff; --text: #1f2328; --muted: #59636e; --grid: #d8dee4; --cpu: #0a62c9; --rate: #8fbcec;
  --cpu-loss: #c2410c; --rate-loss: #f4b183; }
@media (prefers-color-scheme: dark) {
  svg { --back: #161b22; --text: #e6edf3; --muted: #9ba5b0; --grid: #30363d; --cpu: #58a6ff; --rate: #2c5d94;
    --cpu-loss: #fb923c; --rate-loss: #9a5420; }
}
text { font: 13px system-ui, -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: var(--text); }
.title { font-size: 16px; font-weight: 600; }
.muted { font-size: 11px; fill: var(--muted); }
.value { font-size: 11px; }
.back { fill: var(--back); stroke: var(--grid); }
.grid { stroke: var(--grid); }
.equal { stroke: var(--muted); stroke-width: 1.5; }
.per_cpu { fill: var(--cpu); }
.rate { fill: var(--rate); }
.per_cpu.loss { fill: var(--cpu-loss); }
.rate.loss { fill: var(--rate-loss); }"""
WIDTH, TOP, ROW, BAR = 820, 96, 38, 12
PLOT_LEFT, PLOT_RIGHT = 300, 765


def chart(results):
    """Returns an SVG with the ratios of each scenario as bars, which start at 1 on a logarithmic axis."""
    scenarios = measured(results)
    exponents = [math.log2(ratio(one, metric)) for one in scenarios for metric in METRICS]
    low, high = math.floor(min([-1, *exponents])), math.ceil(max([1, *exponents]))
    bottom = TOP + ROW * len(scenarios)

    def x_of(factor):
        return round(PLOT_LEFT + (math.log2(factor) - low) / (high - low) * (PLOT_RIGHT - PLOT_LEFT), 1)

    def text(x, y, content, style="", anchor="start"):
        return f'<text x="{x:g}" y="{y:g}" class="{style}" text-anchor="{anchor}">{html.escape(content)}</text>'

    def bar(x, y, width, style):
        return f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{BAR}" rx="2" class="{style}"/>'

    title = "RobustMQ as a multiple of the other broker"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {bottom + 36}" role="img">',
        f"<title>{title}</title>\n<style>\n{STYLE}\n</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{bottom + 35}" rx="8" class="back"/>',
        text(20, 32, title, "title"),
        bar(20, 46, BAR, "per_cpu") + text(38, 57, "Messages per CPU second of the server"),
        bar(320, 46, BAR, "rate") + text(338, 57, "Messages per second"),
        bar(510, 46, BAR, "per_cpu loss") + text(528, 57, "RobustMQ is behind"),
        text(20, bottom + 22, "The axis is logarithmic. At 1×, both brokers are equal.", "muted"),
    ]
    for exponent in range(low, high + 1):
        x = x_of(2**exponent)
        parts.append(f'<path d="M{x:g} {TOP - 6}V{bottom}" class="{"grid" if exponent else "equal"}"/>')
        parts.append(text(x, TOP - 12, f"{2**exponent:g}×", "muted", "middle"))
    for number, scenario in enumerate(scenarios):
        y = TOP + number * ROW
        note = {"RobustMQ": ", only RobustMQ syncs to disk", "both": ", both sync to disk"}.get(scenario["syncs"], "")
        parts += [
            text(20, y + 14, scenario["title"]),
            text(20, y + 28, f"vs. {NAMES[scenario['peer']]}{note}", "muted"),
        ]
        for at, metric in enumerate(METRICS):
            factor, top = ratio(scenario, metric), y + 4 + at * (BAR + 2)
            left, right = sorted((x_of(1), x_of(factor)))
            parts.append(bar(left, top, max(round(right - left, 1), 1), f"{metric} loss" if factor < 1 else metric))
            parts.append(text(right + 5, top + 10, f"{times(factor)}×", "value"))
    return "\n".join([*parts, "</svg>\n"])


def write():
    results = load_results(KIND)
    _, sections = read_page()
    write_page(head(results), sections | {DETAILS: f"{DETAILS}\n\n{details(results)}"})
    if results:
        CHART.write_text(chart(results))
