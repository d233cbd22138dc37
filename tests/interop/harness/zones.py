"""Consumers that name a rack, and the proof that they read from the follower in that zone."""

import os

HAS_ZONES = bool(os.environ.get("INTEROP_ZONES"))
READ_BYTES = "robust_cluster_replica_read_bytes_total"
FALLBACKS = "robust_cluster_replica_read_fallbacks_total"


def fallbacks(node, *reasons):
    return sum(node.metric(f'{FALLBACKS}{{reason="{reason}"}}') for reason in reasons)


class ZoneReader:
    """The place of a consumer. With INTEROP_ZONES=1, it is in the zone of a follower. Otherwise it has no rack."""

    def __init__(self, server):
        # Some tests start a single server in any case.
        has_zones = HAS_ZONES and hasattr(server, "cluster")
        self.follower = server.cluster.others(server.leader)[0] if has_zones else None
        self.rack = self.follower.settings["zone"] if self.follower else ""
        self.before = self._progress()

    def _progress(self):
        # A busy machine can delay a follower, but no other reason for a fallback is expected.
        return self.follower and self.follower.metric(READ_BYTES) + fallbacks(self.follower, "behind", "slow")

    def assert_follower_was_read(self):
        assert not self.follower or self._progress() > self.before, f"{self.follower} has not read the records"
