"""The chart and the tables of docs/benchmarks.md, which bench/benchlib/page.py generates."""

import importlib
from xml.etree import ElementTree

import pytest

from harness.paths import ROOT


@pytest.fixture
def page(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "bench")
    return importlib.import_module("benchlib.page")


def scenario(title, ours, theirs, **more):
    runs = {
        side: {"rate": rate, "per_cpu": rate, "peak_rss": 9_000_000}
        for side, rate in (("robustmq", ours), ("peer", theirs))
    }
    return {"title": title, "peer": "kafka", "syncs": "RobustMQ", "command": "tool", "rounds": [runs], **more}


def test_page_matches_stored_results(page):
    results = page.load_results(page.KIND)
    text = (ROOT / "docs/benchmarks.md").read_text()
    assert text.startswith(page.head(results)) and page.details(results) in text, "run bench/compare.py --render"
    assert not results or page.CHART.read_text() == page.chart(results), "run bench/compare.py --render"


def test_page_shows_losses_and_failures(page):
    scenarios = [scenario("Win", 3_000_000, 999_900), scenario("Loss", 500, 1_000)]
    scenarios.append(scenario("Broken", 1, 1, rounds=[], error="kafka: no result"))
    results = {"scenarios": dict(enumerate(scenarios))}
    text = page.summary(results)
    assert "| Win | Kafka | only RobustMQ | 3.00M / 1.00M |" in text
    assert "| Loss | Kafka | only RobustMQ | 500 / **1.00k** |" in text
    assert "behind in messages per CPU second for Loss (0.50×)" in text
    assert "Broken failed with `kafka: no result`" in text
    bars = [element.get("class") for element in ElementTree.fromstring(page.chart(results)).findall("{*}rect")]
    assert bars[-4:] == ["per_cpu", "rate", "per_cpu loss", "rate loss"]


def test_latency_section_matches_stored_results(page):
    latency = importlib.import_module("benchlib.latency_page")
    results = page.load_results(latency.KIND)
    assert latency.section(results) in (ROOT / "docs/benchmarks.md").read_text(), "run bench/latency.py --render"
    assert latency.CHART.read_text() == latency.chart(results), "run bench/latency.py --render"
