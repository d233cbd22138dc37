"""Runs a suite with every stream as a bucket stream, and measures the share that is staged (ADR 176)."""

import collections
import os
import re
import shutil

from .server import Server

ROUTED = re.compile(r'^robust_bucket_stream_bytes_total\{route="(\w+)"\} (\d+)$', re.MULTILINE)
SHARE_MIN = 0.5
# The bytes of each route, by the file of the tests.
SUITES = collections.defaultdict(collections.Counter)


class StagingServer(Server):
    """A test build with a directory as its object tier, which stages every batch."""

    def __init__(self, *arguments, **options):
        suite = os.environ["PYTEST_CURRENT_TEST"].split("::")[0]
        self.routes = SUITES[os.path.basename(suite)]
        super().__init__(*arguments, **options)

    def launch(self, more, env=None, prefix=()):
        forced = {"ROBUST_TEST_BUCKET_STREAMS": "1", "ROBUST_SERVER_TIER_URL": f"file://{self.directory}/objects"}
        super().launch(more, forced | (env or {}), prefix)

    def count_routes(self):
        """Adds the counters of the process, which is about to end."""
        if self.process.poll() is None:
            self.routes.update({route: int(size) for route, size in ROUTED.findall(self.http("/metrics")[1])})

    def kill(self):
        self.count_routes()
        super().kill()

    def stop(self, timeout=20):
        self.count_routes()
        return super().stop(timeout)

    def close(self):
        try:
            self.count_routes()
        finally:
            super().close()
            shutil.rmtree(self.directory / "objects", ignore_errors=True)


def staged_share(routes):
    return routes["staged"] / max(routes.total(), 1)


def has_staged_enough():
    return bool(SUITES) and all(staged_share(routes) >= SHARE_MIN for routes in SUITES.values())


def report():
    """Yields one line for each suite."""
    for suite, routes in SUITES.items():
        share = staged_share(routes)
        verdict = "" if share >= SHARE_MIN else f"  FAILED: below {SHARE_MIN:.0%}"
        yield f"{suite:28} {share:7.1%}  {dict(+routes)}{verdict}"
