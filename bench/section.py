"""Writes benchmark results to the sections of docs/benchmarks.md and to bench/results."""

import datetime
import json
import re

from environment import ROOT, commit, machine

PAGE = ROOT / "docs" / "benchmarks.md"
RESULTS = ROOT / "bench" / "results"


def read_page():
    """Returns the introduction of the page and its sections by title."""
    head, *sections = PAGE.read_text().rstrip().split("\n\n## ")
    return head, {section.partition("\n")[0]: section for section in sections}


def write_page(head, sections):
    PAGE.write_text("\n\n## ".join([head, *sections.values()]) + "\n")


def put_section(title, text):
    """Appends a section to the page and removes any earlier section with the same title."""
    head, sections = read_page()
    sections.pop(title, None)
    write_page(head, {**sections, title: f"{title}\n\n{text.rstrip()}"})


def put_head(text, own):
    """Replaces the start of the page with `text`. Sections are kept unless their title is in `own`."""
    _, sections = read_page()
    write_page(text.rstrip(), {title: section for title, section in sections.items() if title not in own})


def put_measured(title, about, table):
    """Appends a section with a table, the current date, the commit and the machine."""
    now = datetime.datetime.now(datetime.UTC)
    host = "{cpu}, {cores} cores, {memory_gb} GB, {system}".format(**machine())
    put_section(title, f"{about}\n\n- {now:%Y-%m-%d}, commit {commit()}\n- {host}\n\n{table}")


def results_path(results, kind=""):
    """Returns the file name for these results. `kind` names the benchmark and is empty for compare.py."""
    parts = [results["date"].replace("-", ""), results["commit"], kind]
    return RESULTS / ("-".join(filter(None, parts)) + ".json")


def save_results(results, kind=""):
    """Replaces the stored results of a benchmark and returns the path of the new file in the repository."""
    RESULTS.mkdir(exist_ok=True)
    for earlier in RESULTS.iterdir():
        name = re.fullmatch(r"\d+-[0-9a-f]+(?:-dirty)?-?(.*)\.json", earlier.name)
        if name and name[1] == kind:
            earlier.unlink()
    path = results_path(results, kind)
    path.write_text(json.dumps(results, indent=1) + "\n")
    return path.relative_to(ROOT)
