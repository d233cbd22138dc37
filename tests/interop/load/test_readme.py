"""Compares the figures and the protocol lists of both READMEs with the server and the stored benchmark results.

Each statement with a figure has a template here. A figure outside these statements fails the test, so a new one needs
a template too. tests/site/test_readme_commands.py runs the code blocks.
"""

import importlib
import re
import tomllib

import pytest

from harness.paths import ROOT
from harness.server import run_cli

# The protocol of each listener, in the order of the lists. The others serve the console and the management API.
PROTOCOLS = {
    "mqtt": "MQTT",
    "kafka": "Kafka",
    "nats": "NATS",
    "amqp": "AMQP",
    "rocketmq": "RocketMQ",
    "rocketmq_remoting": "RocketMQ",
}
OTHER_LISTENERS = {"http", "management"}
# A smaller difference is within the variation between the rounds of a benchmark.
MARGIN = 0.2
STATEMENTS = {
    "README.md": [
        "a message broker for {protocols}.",
        "| Stable | A single node with {stable_protocols},",
        "| Stable | [AMQP 1.0 and JMS](docs/guides/clients/amqp10.md)",
        "| Missing | STOMP, MQTT-SN, CoAP, Kerberos,",
        "The first build takes about {build_minutes} minutes on two cores,",
        "`make test` then takes about {test_minutes} minutes.",
        "on these ports: {ports}.",
        "<http://localhost:{http_port}>",
        "that of {peers}]",
        "on {cores} cores that the server shares",
        "at least {margin:.0%} more messages per second in {faster} of {scenarios} scenarios.",
        "less memory than {larger_peers} in all of theirs.",
        "It delivers fewer messages per second in {slower}.",
        "It handles fewer per CPU second in {costlier}.",
        "more memory in {more_memory} of {small_scenarios} scenarios against {smaller_peers},",
        "idles at {idle} MB against Mosquitto's {peer_idle} MB.",
        "median MQTT latency is {latency} ms against {peer_latency} ms for Mosquitto,",
        "[Apache-2.0]",
    ],
    "README.zh-CN.md": [
        "同时支持 {protocols} 的消息中间件",
        "| 稳定 | 单节点上的 {stable_protocols}，",
        "| 稳定 | [AMQP 1.0 和 JMS](docs/guides/clients/amqp10.md)",
        "| 不支持 | STOMP、MQTT-SN、CoAP、Kerberos、",
        "首次构建在双核机器上约需 {build_minutes} 分钟，",
        "`make test` 约需 {test_minutes} 分钟。",
        "端口如下：{ports}。",
        "<http://localhost:{http_port}>",
        "相对于 {peers} 的倍数",
        "共用 {cores} 个 CPU 核心",
        "在 {scenarios} 个场景中，有 {faster} 个场景的每秒消息数至少高出 {margin:.0%}。",
        "在与 {larger_peers} 对比的所有场景中，内存占用都更低。",
        "每秒消息数较少的场景是{slower}。",
        "每 CPU 秒处理的消息较少的场景是{costlier}。",
        "在与 {smaller_peers} 对比的 {small_scenarios} 个场景中，有 {more_memory} 个场景的内存占用更高。",
        "空闲时内存占用为 {idle} MB，Mosquitto 为 {peer_idle} MB。",
        "延迟中位数为 {latency} ms，不刷盘的 Mosquitto 为 {peer_latency} ms。",
        "[Apache-2.0]",
    ],
}
# The comma and the conjunction of a list.
SEPARATORS = {"README.md": (", ", " and "), "README.zh-CN.md": ("、", " 和 ")}
# A scenario in which the peer is ahead, and the ratio.
LOSS = {"README.md": '"{}" ({}×)', "README.zh-CN.md": "“{}”（{}×）"}
CODE_BLOCK = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


def measured_minutes(command):
    """Returns the stored duration of a command with an empty cache, rounded to minutes."""
    page = (ROOT / "docs/internals/benchmarks.md").read_text()
    minutes, seconds = re.search(rf"^\| `{command}`.*?\| (\d+):(\d+) \|", page, re.MULTILINE).groups()
    return round(int(minutes) + int(seconds) / 60)


def default_ports(listeners):
    """Returns the default ports of each protocol that a server listens for, and that of the console."""
    assert listeners - OTHER_LISTENERS == set(PROTOCOLS), "the protocols of the server have changed"
    defaults = tomllib.loads(run_cli("config", "show").stdout)
    ports = {}
    for section, name in (PROTOCOLS | {"http": "HTTP"}).items():
        ports.setdefault(name, []).append(defaults[section]["listen"][0].rpartition(":")[2])
    return ports, ports.pop("HTTP")[0]


def benchmark_figures(listed, loss):
    page, latency = (importlib.import_module(f"benchlib.{name}") for name in ("page", "latency_page"))
    results = page.load_results(page.KIND)
    scenarios = page.measured(results)

    def losses(metric):
        ratios = {one["title"]: page.ratio(one, metric) for one in scenarios}
        return listed(loss.format(title, page.times(ratio)) for title, ratio in ratios.items() if ratio < 1)

    more_memory = [one for one in scenarios if page.ratio(one, "peak_rss") > 1]
    peers = dict.fromkeys(one["peer"] for one in scenarios)
    smaller = dict.fromkeys(one["peer"] for one in more_memory)
    footprint = results["footprint"]["mqtt"]
    in_flight = page.load_results(latency.KIND)["loads"]["One message in flight"]
    return {
        "cores": results["machine"]["cores"],
        "peers": listed(page.NAMES[peer] for peer in peers),
        "scenarios": len(scenarios),
        "margin": MARGIN,
        "faster": sum(page.ratio(one, "rate") >= 1 + MARGIN for one in scenarios),
        "slower": losses("rate"),
        "costlier": losses("per_cpu"),
        "larger_peers": listed(page.NAMES[peer] for peer in peers if peer not in smaller),
        "smaller_peers": listed(page.NAMES[peer] for peer in smaller),
        "more_memory": len(more_memory),
        "small_scenarios": sum(one["peer"] in smaller for one in scenarios),
        "idle": page.megabytes(footprint["robustmq"]["idle"]),
        "peer_idle": page.megabytes(footprint["peer"]["idle"]),
        "latency": latency.milliseconds(in_flight["robustmq"]["p50_us"]),
        "peer_latency": latency.milliseconds(in_flight["mosquitto"]["p50_us"]),
    }


@pytest.fixture(params=STATEMENTS)
def readme(request, robustmq, monkeypatch):
    """Returns the prose of a README on one line, and the statements that it must contain."""
    monkeypatch.syspath_prepend(ROOT / "bench")
    comma, conjunction = SEPARATORS[request.param]

    def listed(items):
        *others, last = items
        return comma.join(others) + conjunction + last if others else last

    ports, http_port = default_ports(set(re.findall(r"\blistening (\w+) ", robustmq.log())))
    facts = benchmark_figures(listed, LOSS[request.param]) | {
        "protocols": listed(ports),
        "stable_protocols": listed(name.replace("AMQP", "AMQP 0-9-1") for name in ports),
        "ports": comma.join(f"{name} {listed(numbers)}" for name, numbers in ports.items()),
        "http_port": http_port,
        "build_minutes": measured_minutes("make run"),
        "test_minutes": measured_minutes("make test"),
    }
    prose = " ".join(CODE_BLOCK.sub("", (ROOT / request.param).read_text()).split())
    return prose, [statement.format(**facts) for statement in STATEMENTS[request.param]]


def problems(prose, statements):
    """Returns the statements that the prose lacks, and its figures outside the statements."""
    found = [f"missing: {statement}" for statement in statements if statement not in prose]
    for statement in statements:
        prose = prose.replace(statement, " ", 1)
    return found + [f"not compared: {figure}" for figure in re.findall(r"\S*\d\S*", prose)]


def test_readme_matches_the_server_and_the_stored_results(readme):
    assert not problems(*readme), "\n".join(problems(*readme))


def test_changed_or_added_figure_is_noticed(readme):
    prose, statements = readme
    for digit in re.finditer(r"\d", prose):
        changed = f"{prose[: digit.start()]}{(int(digit[0]) + 1) % 10}{prose[digit.end() :]}"
        assert problems(changed, statements), prose[digit.start() - 30 : digit.end()]
    assert problems(prose + " It serves 9 million devices.", statements)


def test_diagram_shows_the_protocols():
    shown = re.findall(r">(\w+) clients<", (ROOT / "docs/images/overview.svg").read_text())
    assert sorted(shown) == sorted(set(PROTOCOLS.values()))


@pytest.mark.parametrize("name", ["Makefile", "docs/start.md"])
def test_makefile_and_quick_start_have_the_measured_build_time(name):
    assert f"about {measured_minutes('make run')} minutes on two cores" in " ".join((ROOT / name).read_text().split())


@pytest.mark.parametrize("name", STATEMENTS)
def test_linked_files_and_make_targets_exist(name):
    text = (ROOT / name).read_text()
    assert [path for path in re.findall(r"\]\(([^)#]+)", text) if not (ROOT / path).exists()] == []
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert set(re.findall(r"^make (\S+)", text, re.MULTILINE)) <= set(targets)
