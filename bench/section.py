"""What the programs here share: each other as modules, sections of the page."""

import datetime
import importlib
import pathlib

ROOT = pathlib.Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs" / "benchmarks.md"


def load(name):
    """Imports a program of this directory. The import is late because compare.py imports this module."""
    return importlib.import_module(name)


def read_page():
    """What the page begins with, and its sections by their titles."""
    head, *sections = PAGE.read_text().rstrip().split("\n\n## ")
    return head, {section.partition("\n")[0]: section for section in sections}


def write_page(head, sections):
    PAGE.write_text("\n\n## ".join([head, *sections.values()]) + "\n")


def put_section(title, text):
    """Puts a section at the end of the page; one with its title goes."""
    head, sections = read_page()
    sections.pop(title, None)
    write_page(head, {**sections, title: f"{title}\n\n{text.rstrip()}"})


def put_head(text, own):
    """Puts what the page begins with; of its sections only those with titles of their `own` go."""
    _, sections = read_page()
    write_page(text.rstrip(), {title: section for title, section in sections.items() if title not in own})


def put_measured(title, about, table):
    """Puts a section of what was measured just now, with the day, the commit and the machine."""
    compare = load("compare")
    now = datetime.datetime.now(datetime.timezone.utc)
    machine = "{cpu}, {cores} cores, {memory_gb} GB, {system}".format(**compare.machine())
    put_section(title, f"{about}\n\n- {now:%Y-%m-%d}, commit {compare.commit()}\n- {machine}\n\n{table}")
