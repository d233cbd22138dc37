"""A cluster as the hub of edge sync."""

import contextlib
import secrets

from harness import mqtt
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.server import HOST
from harness.sync import Network
from harness.tasks import stream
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


def test_requests_are_answered_in_both_directions(tmp_path):
    with Network(tmp_path) as network:
        listener = f'[leafnode]\nlisten = ["{HOST}:{network.port}"]\n'
        with contextlib.closing(Cluster(tmp_path, data_shards=2, more=listener + stream("commands"))) as cluster:
            hub, site = cluster.found(1).nodes[0], network.site(down=["commands/#"])
            with mqtt.Client(hub.address("mqtt")) as application, mqtt.Client(site.address("mqtt")) as device:
                directions = [(application, device, "commands/a", ""), (device, application, "store/a", "sites/s1/")]
                for requester, responder, topic, prefix in directions:
                    responder.subscribe(prefix + topic, 1)
                    for reply_to in (f"replies/{topic}", f"_INBOX/{secrets.token_hex(11)}"):
                        requester.subscribe(reply_to, 0)
                        requester.publish(topic, b"question", 1, ResponseTopic=reply_to)
                        responder.publish(responder.next(SETTLE_TIMEOUT).properties.ResponseTopic, b"answer", 1)
                        assert requester.next(SETTLE_TIMEOUT).topic == reply_to
