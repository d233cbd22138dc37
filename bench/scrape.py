#!/usr/bin/env python3
"""How long a scrape of the metrics takes, and how many series it gives, with many clients and subjects.

    bench/scrape [CONNECTIONS [SUBJECTS]]      10,000 and 100,000 unless given

Starts the release build of the server (or ROBUST_SERVER_BIN). The result goes to docs/benchmarks.md. Fails above
3,000 series or 50 ms.
"""

import resource
import statistics
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "bench"), str(ROOT / "tests/interop")]

from harness import idle_clients  # noqa: E402
from harness.server import Server  # noqa: E402
from section import put_measured  # noqa: E402

PAGES = ["", "?compat=rabbitmq", "?compat=kafka-lag", "?compat=mosquitto", "?compat=emqx"]
SERIES_MAX, SECONDS_MAX = 3_000, 0.05


def main(connections=10_000, subjects=100_000):
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with tempfile.TemporaryDirectory() as folder:
        server = Server(folder)
        try:
            sockets = idle_clients.connect(server.address("mqtt"), connections)
            idle_clients.publish(server.address("mqtt"), subjects)
            print(f"{len(sockets)} connections, {subjects} subjects")
            good = True
            table = ["| page | series | ms, median | ms, worst |", "|---|---|---|---|"]
            for page in PAGES:
                scrapes = [idle_clients.scrape(server.address("http"), page) for _ in range(30)]
                series = scrapes[-1][0]
                times = sorted(seconds for _, seconds in scrapes)
                median, worst = statistics.median(times), times[-1]
                good &= series <= SERIES_MAX and median <= SECONDS_MAX
                print(f"/metrics{page:<18} {series:>5} series  {median * 1e3:6.1f} ms median  {worst * 1e3:6.1f} ms worst")
                table.append(f"| `/metrics{page}` | {series:,} | {median * 1e3:.1f} | {worst * 1e3:.1f} |")
            about = f"Written by `bench/scrape`, with {len(sockets):,} MQTT clients and {subjects:,} subjects that have records."
            put_measured("Scrapes of the metrics", about, "\n".join(table))
        finally:
            server.close()
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
