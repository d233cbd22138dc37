#!/usr/bin/env python3
"""Checks the names and the wording of the tracked files (see "Writing" in CONTRIBUTING.md).

No line may match a pattern of retired-names.tsv, whose second column has the replacement. Each crate and top-level
directory may have only a few indirect sentences, which use a clause or a vague pronoun where a noun belongs.
"""

import itertools
import re
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RETIRED = "scripts/retired-names.tsv"
SKIPPED = [
    RETIRED,
    "*kafka-codec/src/messages*",
    "bench/results",
    "fuzz/seeds",
    "*.lock",
    "*-lock.json",
    "*/testdata/*",
]
INDIRECT_PER_1000_LINES = 5
INDIRECT = re.compile(
    r"(?:^|[.;:!?] )(?:What|Who|Whoever|Whose|Whom|Whatever) (?![^.]*\?)"
    r"|\b(?:[Ww]hoever|[Nn]obody|[Ss]omebody|[Tt]hose who|[Oo]ne who)\b"
    r"|(?:[,;:]|\b(?:of|for|with|and|to|from|by|in|than)) (?:what|who) \w"
)
COMMENT = re.compile(r"^\s*(?://[/!]?|#(?![!\[]))\s?(.*)")
MESSAGE = re.compile(r'"((?:[^"\s]+ ){3,}[^"]*)"')


def git_grep(*arguments):
    command = ["git", "grep", "-I", *arguments, *(f":(exclude){path}" for path in SKIPPED)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, errors="replace")
    if done.returncode > 1:
        sys.exit(done.stderr)
    return done.stdout.splitlines()


def retired_names():
    for row in (ROOT / RETIRED).read_text().splitlines():
        pattern, replacement = row.split("\t")
        for found in git_grep("-noP", "-e", pattern, "--"):
            yield f"{found}: this name is retired; use {replacement}"


def prose_of(name, line):
    if name.endswith(".md"):
        return line.strip()
    comment = COMMENT.match(line)
    return comment[1].strip() if comment else ". ".join(MESSAGE.findall(line))


def indirect_sentences():
    found, line_counts = defaultdict(list), Counter()
    for name in git_grep("-l", "-e", "", "--", "*.rs", "*.md", "*.py", "*.sh", "*.ts", "*.tsx"):
        area = Path(name).parent.parts[: 3 if name.startswith("crates/") else 1]
        lines = [prose_of(name, line) for line in (ROOT / name).read_text().splitlines()]
        line_counts[area] += sum(map(bool, lines))
        for _, paragraph in itertools.groupby(lines, bool):
            for match in INDIRECT.finditer(" ".join(paragraph)):
                found[area].append(f"{name}: rewrite with a noun: {match.string[match.start() :][:80]}")
    for area, sentences in found.items():
        # A small area counts as 1,000 lines, so that one sentence cannot fail it.
        if len(sentences) > INDIRECT_PER_1000_LINES * max(line_counts[area] / 1000, 1):
            yield from sentences


if __name__ == "__main__":
    sys.exit("\n".join([*retired_names(), *indirect_sentences()]) or None)
