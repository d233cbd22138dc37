"""The requests of the tools of RocketMQ's operators, and the rules that both of its protocols share (ADR 127)."""

import contextlib
import json
import re
import socket

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from rocketmq.grpc_protocol import definition_pb2 as types
from rocketmq.grpc_protocol import service_pb2, service_pb2_grpc

from conftest import PLAIN_CLASS
from harness.api import Api
from harness.rocketmq import RemotingClient, message, producer, receive, simple_consumer
from harness.server import hold_port
from harness.waiting import TIMEOUT, wait_until

pytestmark = pytest.mark.on_cluster

GRPC, REMOTING = "rocketmq", "rocketmq_remoting"
# Request codes.
QUERY, OFFSET, COMMIT, PUT_TOPIC, VIEW, HEARTBEAT, ROUTE = 12, 14, 15, 17, 33, 34, 105
GROUP_CONFIGS, TOPIC_STATS, CONSUMERS, GROUP_STATS, DELETE_TOPIC, RESET = 201, 202, 203, 208, 215, 222
CONSUMER_STATE, REPLY, PUSH_REPLY, ASSIGN, SET_MODE, POP, ACK = 307, 325, 326, 400, 401, 200050, 200051
# Response codes.
MESSAGE_ILLEGAL, NO_PERMISSION, TOPIC_NOT_FOUND, OFFSET_MOVED, NOT_FOUND, NOT_ONLINE = 13, 16, 17, 21, 22, 206
HEADERS = [("x-mq-client-id", "c")]


@pytest.fixture(scope="module")
def module_server(tmp_path_factory):
    """The proxy of INTEROP_LOGIN does not support RocketMQ, so these tests never use it."""
    with contextlib.closing(PLAIN_CLASS(tmp_path_factory.mktemp("server"))) as server:
        yield server


@pytest.fixture
def remoting(robustmq):
    with RemotingClient(robustmq.address(REMOTING)) as client:
        yield client


@pytest.fixture
def other(robustmq):
    with RemotingClient(robustmq.address(REMOTING)) as client:
        yield client


@pytest.fixture
def stub(robustmq):
    with grpc.insecure_channel("{}:{}".format(*robustmq.address(GRPC))) as channel:
        yield service_pb2_grpc.MessagingServiceStub(channel)


def fill(client, topic, count=5):
    """Creates a topic with one queue, and returns the fields of the responses to its messages."""
    client.create_topic(topic, queues=1)
    properties = [{"KEYS": f"key{number} all", "UNIQ_KEY": f"id{number}"} for number in range(count)]
    return [client.send(topic, b"body%d" % number, one)["extFields"] for number, one in enumerate(properties)]


def join(client, group, topic):
    consumer = {"groupName": group, "messageModel": 1, "subscriptionDataSet": [{"topic": topic, "subString": "*"}]}
    client.call(HEARTBEAT, {"clientID": "member", "consumerDataSet": [consumer]})


def offsets(client, code, **fields):
    """Returns the values of an offset table, whose keys are objects."""
    header, body = client.request(code, **fields)
    assert header["code"] == 0, header
    return [json.loads(value) for value in re.findall(rb'"}:({.*?}|\d+)', body)]


def take(stub, name, count=32):
    """Receives and acknowledges messages of the topic and group with this name. Returns their offsets."""
    resource = types.Resource(name=name)
    times = {"invisible_duration": Duration(seconds=60), "long_polling_timeout": Duration()}
    queue = types.MessageQueue(topic=resource)
    request = service_pb2.ReceiveMessageRequest(group=resource, message_queue=queue, batch_size=count, **times)
    responses = stub.ReceiveMessage(request, TIMEOUT, HEADERS)
    found = [one.message.system_properties for one in responses if one.HasField("message")]
    for one in found:
        entry = service_pb2.AckMessageEntry(receipt_handle=one.receipt_handle)
        request = service_pb2.AckMessageRequest(group=resource, topic=resource, entries=[entry])
        assert stub.AckMessage(request, TIMEOUT, HEADERS).status.code == types.OK
    return [one.queue_offset for one in found]


def test_group_has_one_position_for_both_protocols(robustmq, remoting, stub, token):
    fill(remoting, token, 8)
    queue = {"consumerGroup": token, "topic": token, "queueId": 0}
    remoting.call(COMMIT, **queue, commitOffset=2)
    assert take(stub, token, 2) == [2, 3]
    assert remoting.call(OFFSET, **queue) == {"offset": "4"}
    assert [(one["brokerOffset"], one["consumerOffset"]) for one in offsets(remoting, GROUP_STATS, **queue)] == [(8, 4)]
    assert Api(robustmq).get(f"rocketmq/groups/{token}")["lag"] == 4
    remoting.call(COMMIT, **queue, commitOffset=1)
    assert take(stub, token, 1) == [1]
    remoting.call(COMMIT, **queue, commitOffset=7)
    assert Api(robustmq).get(f"rocketmq/groups/{token}")["lag"] == 1
    with simple_consumer(robustmq.address(GRPC), token, token) as consumer:
        assert [one.body for one in receive(consumer)] == [b"body7"]


def test_reset_moves_a_grpc_group_before_its_start(remoting, stub, token):
    fill(remoting, token)
    remoting.call(COMMIT, consumerGroup=token, topic=token, queueId=0, commitOffset=3)
    assert take(stub, token) == [3, 4]
    assert offsets(remoting, RESET, group=token, topic=token, timestamp=0, queueId=0, offset=1) == [1]
    assert take(stub, token, 1) == [1]
    assert offsets(remoting, RESET, group=token, topic=token, timestamp=-1) == [5]
    assert take(stub, token) == []


def test_admin_api_resets_a_group_of_either_protocol(robustmq, remoting, stub, token):
    def reset(to, **more):
        body = {"kind": "rocketmq_group", "to": to} | more
        status, result = Api(robustmq).request("POST", f"groups/{token}/reset-offsets", body)
        return [(one["from"], one["to"]) for one in result["items"]] if status == 200 else status

    fill(remoting, token)
    assert reset("earliest") == 404
    assert take(stub, token) == [0, 1, 2, 3, 4]
    assert reset("earliest", dry_run=True) == [(5, 0)]
    assert reset({"by": -2}) == [(5, 3)]
    assert take(stub, token) == [3, 4]
    assert Api(robustmq).request("PATCH", f"consumers/{token}/{token}/config", {})[0] == 409, "it is not JetStream's"
    join(remoting, token, token)
    assert reset({"offset": 1}) == [(5, 1)]
    wait_until(lambda: remoting.pull(token, token, 5)[0]["code"] == OFFSET_MOVED, "the member learns of the reset")
    assert remoting.call(OFFSET, consumerGroup=token, topic=token, queueId=0) == {"offset": "1"}


def test_reset_reaches_a_member_whose_old_commit_is_ignored(remoting, other, token):
    fill(remoting, token)
    join(remoting, token, token)
    queue = {"consumerGroup": token, "topic": token, "queueId": 0}
    assert offsets(other, RESET, group=token, topic=token, timestamp=0) == [0]
    remoting.call(COMMIT, **queue, commitOffset=5)
    assert other.call(OFFSET, **queue) == {"offset": "0"}
    wait_until(lambda: remoting.pull(token, token, 5)[0]["code"] == OFFSET_MOVED, "the member learns of the reset")
    assert len(remoting.pull(token, token, 1)[1]) == 4
    remoting.call(COMMIT, **queue, commitOffset=5)
    assert other.call(OFFSET, **queue) == {"offset": "5"}


@pytest.mark.parametrize("joins", [False, True])
def test_reset_survives_the_old_commit_of_a_consumer_that_reconnects(remoting, other, token, joins):
    fill(other, token)
    queue = {"consumerGroup": token, "topic": token, "queueId": 0}
    other.call(COMMIT, **queue, commitOffset=5)
    assert offsets(other, RESET, group=token, topic=token, timestamp=0) == [0]
    remoting.call(COMMIT, **queue, commitOffset=5)
    assert other.call(OFFSET, **queue) == {"offset": "0"}
    if joins:
        join(remoting, token, token)
    wait_until(lambda: remoting.pull(token, token, 5)[0]["code"] == OFFSET_MOVED, "the consumer learns of the reset")
    remoting.call(COMMIT, **queue, commitOffset=3)
    assert other.call(OFFSET, **queue) == {"offset": "3"}


def test_commits_count_again_after_a_reset_has_reached_a_grpc_consumer(remoting, stub, token):
    fill(remoting, token)
    queue = {"consumerGroup": token, "topic": token, "queueId": 0}
    pop(remoting, token)
    assert offsets(remoting, RESET, group=token, topic=token, timestamp=-1) == [5]
    assert take(stub, token) == []
    remoting.call(COMMIT, **queue, commitOffset=4)
    assert take(stub, token) == [4]


def pop(client, name, queue=0):
    """Returns the fields and the body of a POP response for the topic and group with this name."""
    fields = {"consumerGroup": name, "topic": name, "queueId": queue, "maxMsgNums": 32, "invisibleTime": 60_000}
    header, body = client.request(POP, **fields)
    return header["extFields"], body


def pop_and_acknowledge(client, name, offset, queue=0):
    receipt = "0 {popTime} {invisibleTime}".format(**pop(client, name, queue)[0])
    client.call(ACK, consumerGroup=name, topic=name, queueId=queue, offset=offset, extraInfo=receipt)


def test_reset_moves_a_member_back_before_the_position_of_earlier_pop_consumers(remoting, other, token):
    remoting.create_topic(token, queues=16)
    for queue in range(16):
        remoting.send(token, b"x", queue=queue)
        pop_and_acknowledge(remoting, token, 0, queue)
    remoting.send(token, b"x", queue=15)
    join(remoting, token, token)
    other.socket.sendall(other.frame(RESET, group=token, topic=token, timestamp=0))

    def moved():
        header, _ = remoting.pull(token, token, 2, queue=15, wait_ms=1000)
        return header["code"] == OFFSET_MOVED and header["extFields"]

    assert wait_until(moved, "the member learns of the reset")["nextBeginOffset"] == "0"
    assert other.response()[0]["code"] == 0


@pytest.mark.parametrize("is_taken_over", [False, True])
@pytest.mark.parametrize("target", [0, 4])
def test_reset_that_a_pop_consumer_takes_survives_an_old_commit(remoting, other, stub, token, is_taken_over, target):
    fill(other, token, 6)
    queue = {"consumerGroup": token, "topic": token, "queueId": 0}
    other.call(COMMIT, **queue, commitOffset=2)
    pop(other, token)
    if is_taken_over:
        pop(remoting, token)
    assert offsets(other, RESET, group=token, topic=token, timestamp=0, queueId=0, offset=target) == [target]
    assert take(stub, token, 1) == [target]
    # The consumer has read one more message since its last commit.
    remoting.call(COMMIT, **queue, commitOffset=3)
    header, _ = remoting.pull(token, token, 3)
    assert (header["code"], header["extFields"]["nextBeginOffset"]) == (OFFSET_MOVED, str(target + 1))
    remoting.call(COMMIT, **queue, commitOffset=6)
    assert other.call(OFFSET, **queue) == {"offset": "6"}


def test_group_that_changes_to_pop_leaves_no_lag_in_the_metrics(robustmq, remoting, other, token):
    def has_lag():
        return f'robust_consumer_group_lag{{group="{token}"' in robustmq.http("/metrics")[1]

    fill(remoting, token, 2)
    join(remoting, token, token)
    remoting.call(COMMIT, consumerGroup=token, topic=token, queueId=0, commitOffset=1)
    remoting.call(SET_MODE, {"topic": token, "consumerGroup": token, "mode": "POP"})
    pop_and_acknowledge(remoting, token, 1)
    pop(other, token)
    wait_until(lambda: not has_lag(), "the committed offset is removed")
    assert remoting.call(OFFSET, consumerGroup=token, topic=token, queueId=0) == {"offset": "2"}


def test_shared_consumer_has_the_backlog_of_a_group_that_changes_to_pulls(robustmq, remoting, token):
    fill(remoting, token, 1)
    pop_and_acknowledge(remoting, token, 0)
    fill(remoting, token, 4)
    join(remoting, token, token)
    for offset in 3, 5:
        remoting.call(COMMIT, consumerGroup=token, topic=token, queueId=0, commitOffset=offset)
        assert Api(robustmq).get(f"consumers/{token}/{token}")["pending"] == 5 - offset


@pytest.mark.single_node("the limit is a setting of the node")
def test_pop_response_has_8_mib_or_one_message(configured):
    server = configured("", sections={GRPC: ["max_body_bytes = 10485760"]})
    with RemotingClient(server.address(REMOTING)) as client:
        client.create_topic("large", queues=1)
        assert [client.send("large", bytes(mib << 20))["code"] for mib in (3, 3, 3, 9)] == [0] * 4
        assert [len(pop(client, "large")[1]) >> 20 for _ in range(3)] == [6, 3, 9]


def test_topic_and_group_are_described(remoting, token):
    fill(remoting, token)
    (queue,) = offsets(remoting, TOPIC_STATS, topic=token)
    assert (queue["minOffset"], queue["maxOffset"]) == (0, 5) and queue["lastUpdateTimestamp"] > 0
    assert b'"topicPutTps":0.083' in remoting.request(TOPIC_STATS, topic=token)[1]
    remoting.create_group(token, retries=3)
    assert json.loads(remoting.request(GROUP_CONFIGS)[1])["subscriptionGroupTable"][token]["retryMaxTimes"] == 3
    assert remoting.request(CONSUMERS, consumerGroup=token)[0]["code"] == NOT_ONLINE
    join(remoting, token, token)
    group = json.loads(remoting.request(CONSUMERS, consumerGroup=token)[1])
    assert [one["clientId"] for one in group["connectionSet"]] == ["member"]
    assert (group["messageModel"], list(group["subscriptionTable"])) == ("CLUSTERING", [token])


def test_messages_are_found_by_key_and_id(remoting, token):
    def query(key, count=64, end=2**63 - 1, **more):
        fields = {"topic": token, "key": key, "maxNum": count, "beginTimestamp": 0, "endTimestamp": end}
        header, body = remoting.request(QUERY, **fields, **more)
        return header["code"] or re.findall(rb"body(\d)", body)

    sent = fill(remoting, token)
    assert [query("key3"), query("all", 2), query("id1", _UNIQUE_KEY_QUERY="true")] == [[b"3"], [b"4", b"3"], [b"1"]]
    assert [query("key"), query("all", end=1000)] == [NOT_FOUND] * 2
    assert b"body2" in remoting.request(VIEW, topic=token, offset=int(sent[2]["msgId"][16:], 16))[1]
    delayed = remoting.send(token, b"later", {"DELAY": 18})["extFields"]
    assert remoting.request(VIEW, topic=token, offset=int(delayed["msgId"][16:], 16))[0]["code"]


def test_reply_reaches_only_the_sender_of_the_request(remoting, other, token):
    def reply(correlation):
        return other.request(REPLY, b"pong", i=f"CORRELATION_ID\1{correlation}\2REPLY_TO_CLIENT\1asker\2")[0]["code"]

    request = {"CORRELATION_ID": token, "REPLY_TO_CLIENT": "asker", "TTL": 60_000}
    assert [client.send(token, b"ping", request)["code"] for client in (remoting, other)] == [0, 0]
    assert other.pull(token, token)[1][0][1]["CLUSTER"] == "DefaultCluster"
    assert other.request(ROUTE, topic="DefaultCluster_REPLY_TOPIC")[0]["code"] == 0
    assert [reply("guessed"), reply(token), reply(token)] == [1, 0, 1]
    header, body = remoting.next_frame()
    assert (header["code"], body) == (PUSH_REPLY, b"pong")


def test_member_answers_the_question_of_another_connection(remoting, other, token):
    join(remoting, token, token)
    other.socket.sendall(other.frame(CONSUMER_STATE, consumerGroup=token, clientId="member", Signature="secret"))
    while (question := remoting.next_frame()[0])["code"] != CONSUMER_STATE:
        pass
    assert "Signature" not in question["extFields"]
    remoting.socket.sendall(remoting.encode({"code": 0, "flag": 1, "opaque": question["opaque"]}, b"state"))
    assert other.response()[1] == b"state"


def test_classic_consumer_uses_pop(remoting, token):
    def assignment():
        body = remoting.request(ASSIGN, {"topic": token, "consumerGroup": token, "clientId": "member"})[1]
        return [(one["messageQueue"]["queueId"], one["mode"]) for one in json.loads(body)["messageQueueAssignments"]]

    fill(remoting, token)
    join(remoting, token, token)
    assert assignment() == [(0, "PULL")]
    remoting.call(SET_MODE, {"topic": token, "consumerGroup": token, "mode": "POP"})
    assert assignment() == [(-1, "POP")]
    names = {"consumerGroup": token, "topic": token}
    header, body = remoting.request(POP, **names, queueId=-1, maxMsgNums=1, invisibleTime=60_000)
    assert b"body0" in body
    receipt = "0 {popTime} {invisibleTime} 0 0 robustmq 0 0".format(**header["extFields"])
    remoting.call(ACK, **names, queueId=0, offset=0, extraInfo=receipt)
    assert remoting.call(OFFSET, **names, queueId=0) == {"offset": "1"}


def test_route_lookup_creates_no_topic_but_a_send_does(robustmq, remoting, token):
    assert remoting.request(ROUTE, topic=token)[0]["code"] == TOPIC_NOT_FOUND
    assert remoting.send(token, b"x")["code"] == 0
    remoting.call(DELETE_TOPIC, topic=token)
    assert remoting.request(ROUTE, topic=token)[0]["code"] == TOPIC_NOT_FOUND
    with producer(robustmq.address(GRPC), token) as sender:
        sender.send(message(token, b"x"))
    assert sorted(queue["maxOffset"] for queue in offsets(remoting, TOPIC_STATS, topic=token)) == [0, 0, 0, 1]


def test_permission_and_write_queues_of_a_topic_apply(robustmq, remoting, token):
    def put(permission):
        remoting.call(PUT_TOPIC, topic=token, readQueueNums=8, writeQueueNums=1, perm=permission)

    put(6)
    with producer(robustmq.address(GRPC), token) as sender:
        for group in "abcd":
            sender.send(message(token, b"x", message_group=group))
    assert len(remoting.pull(token, token)[1]) == 4
    put(4)
    assert [remoting.send(token, b"x")["code"], remoting.pull(token, token)[0]["code"]] == [NO_PERMISSION, 0]
    put(2)
    assert [remoting.send(token, b"x")["code"], remoting.pull(token, token)[0]["code"]] == [0, NO_PERMISSION]
    remoting.call(DELETE_TOPIC, topic=token)
    assert [remoting.send(token, b"x")["code"], remoting.pull(token, token)[0]["code"]] == [0, 0]


def test_remoting_limits_are_those_of_apache(remoting, token):
    fill(remoting, token, 33)
    assert len(remoting.pull(token, token, count=100)[1]) == 32
    assert [remoting.send(token, bytes((4 << 20) + more))["code"] for more in (0, 1)] == [0, MESSAGE_ILLEGAL]
    delays = [{"TIMER_DELAY_SEC": 3 * 86_400 + more} for more in (-60, 60)]
    assert [remoting.send(token, b"x", delay)["code"] for delay in delays] == [0, MESSAGE_ILLEGAL]


def test_delay_level_reaches_the_consumer(remoting, token):
    remoting.send(token, b"x", {"DELAY": 1})
    assert remoting.pull(token, token, wait_ms=10_000)[1][0][1]["DELAY"] == "1"


def hold_port_and_vip_port(stack):
    """Reserves a port and the one two below it. Returns the first, or `None` if the second is in use."""
    port = stack.enter_context(hold_port()).getsockname()[1]
    with contextlib.suppress(OSError):
        # Without SO_REUSEADDR, the attempt also fails if another test has only reserved the port.
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port - 2))
        stack.enter_context(hold_port(port - 2))
        return port


@pytest.mark.single_node("each node has its own address")
def test_vip_port_serves_clients_and_names_the_main_port(configured):
    with contextlib.ExitStack() as stack:
        port = wait_until(lambda: hold_port_and_vip_port(stack), "two ports are free")
        configured("", sections={REMOTING: [f'listen = ["127.0.0.1:{port}"]', "vip_channel = true"]})
        with RemotingClient(("127.0.0.1", port - 2)) as client:
            assert int(client.send("orders", b"x")["extFields"]["msgId"][8:16], 16) == port
