"""A cluster as the hub of edge sync."""

import contextlib

from harness import mqtt
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.server import HOST
from harness.sync import Network
from harness.waiting import wait_until


def test_home_retains_the_messages_that_a_site_uploads_to_a_data_shard(tmp_path):
    with Network(tmp_path) as network:
        listener = f'[leafnode]\nlisten = ["{HOST}:{network.port}"]\n'
        with contextlib.closing(Cluster(tmp_path, data_shards=2, more=listener)) as cluster:
            api = Api(cluster.found(1).nodes[0])
            with mqtt.Client(network.site().address("mqtt")) as device:
                for topic, payload in [("store/door", b"open"), ("store/light", b"on"), ("store/door", b"")]:
                    device.publish(topic, payload, 1, retain=True)
            wait_until(
                lambda: [site["uploaded_records"] for site in api.all("sites")] == [3],
                "the upload ends",
                SETTLE_TIMEOUT,
            )
            subjects = [message["subject"] for message in api.all("retained")]
            assert [subject for subject in subjects if subject.startswith("sites/")] == ["sites/s1/store/light"]
