"""No request takes much memory: (HTTP route, JetStream, mq9, RocketMQ or AMQP 1.0) x (no grant, smallest grant) x (shape).

Each field of a valid request is replaced in turn with values that are expensive to parse, store or report. The lists of
requests are compared with the server's dispatchers, so a new request fails a test until it is listed here.
"""

import base64
import contextlib
import gzip
import hmac
import json
import re
import struct
import time
import zlib
from pathlib import Path

import grpc
import pytest
import snappy

from harness import amqp10_frames as frames
from harness.http_routes import OPENAPI, ROUTES, parse_grants, populated_target
from harness.paths import ROOT
from harness.rocketmq import RemotingClient

pytestmark = pytest.mark.single_node("it measures one process")

MIB = 1 << 20
BUDGET = 128 * MIB
STREAM = {"name": "target", "subjects": ["target.>"], "metadata": {}, "placement": {}, "sources": []}
CONSUMER = {"stream_name": "target", "config": {"durable_name": "new", "filter_subjects": [], "metadata": {}}}
# The subject below $JS.API, the smallest useful grants and a valid body.
JETSTREAM = [
    ("INFO", "describe stream", {}),
    ("STREAM.CREATE.new", "create stream; consume subject", STREAM | {"name": "new", "subjects": ["new"]}),
    ("STREAM.UPDATE.target", "alter stream; consume subject", STREAM),
    ("STREAM.INFO.target", "consume stream", {"subjects_filter": ">"}),
    *((f"STREAM.{verb}", "describe stream", {"subject": ">"}) for verb in ("NAMES", "LIST")),
    ("STREAM.MSG.GET.target", "consume stream", {"last_by_subj": "target.x"}),
    ("DIRECT.GET.target", "consume stream", {"multi_last": ["target.x"], "batch": 1}),
    ("STREAM.SNAPSHOT.target", "consume stream", {"deliver_subject": "_INBOX.a", "chunk_size": 1024}),
    ("STREAM.RESTORE.copy", "create stream; consume subject", {"config": {"name": "copy"}, "state": {}}),
    ("STREAM.TRANSFER.copy.1", "create stream", {}),
    *(
        (f"CONSUMER.{verb}.target.new", "consume stream; consume group", CONSUMER)
        for verb in ("CREATE", "DURABLE.CREATE")
    ),
    *((f"CONSUMER.{verb}.target", "describe stream; describe group", {"offset": 0}) for verb in ("NAMES", "LIST")),
    ("CONSUMER.MSG.NEXT.target.missing", "consume stream; consume group", {"batch": 1, "no_wait": True, "group": ""}),
    *(
        (f"CONSUMER.{verb}.target.target", "consume stream; consume,delete group", {})
        for verb in ("INFO", "PAUSE", "RESET", "UNPIN", "DELETE")
    ),
    ("STREAM.MSG.DELETE.target", "purge stream", {"seq": 1}),
    ("STREAM.PURGE.target", "purge stream", {"filter": "target.x"}),
    ("STREAM.DELETE.target", "delete stream", {}),
]
AGENT = {"name": "new", "capabilities": ["a"], "metadata": {}, "input_schema": {}}
# The same for the subjects below $mq9.AI.
MQ9 = [
    ("MAILBOX.CREATE", "create mailbox", {"name": "new", "desc": ""}),
    *((f"{verb}.target", "publish mailbox", {}) for verb in ("MSG.SEND", "MAILBOX.MSG")),
    *((verb, "consume mailbox", {}) for verb in ("MAILBOX.INFO.target", "MAILBOX.LIST.target", "PUBLIC.LIST")),
    ("MSG.FETCH.target", "consume mailbox", {"group_name": "a", "deliver": "earliest", "config": {"num_msgs": 1}}),
    ("MSG.QUERY.target", "consume mailbox", {"tags": ["a"], "limit": 1}),
    *((f"{verb}.target", "consume mailbox", {"group_name": "a", "msg_id": 0}) for verb in ("MSG.ACK", "GROUP.DELETE")),
    *((f"{kind}.DELETE.target.0", "purge mailbox", {}) for kind in ("MSG", "MAILBOX")),
    ("MAILBOX.REMOVE.target", "delete mailbox", {}),
    *((f"{kind}.REGISTER", "create agent; create mailbox", AGENT) for kind in ("AGENT", "API.AGENT", "API.TOOL")),
    *((f"{kind}.DISCOVER", "describe agent", {"text": "a", "limit": 1}) for kind in ("AGENT", "API.AGENT")),
    *((f"API.{kind}.LIST", "describe agent", {}) for kind in ("AGENT", "TOOL", "PIPELINE")),
    *((f"API.AGENT.{verb}.target", "describe agent", {}) for verb in ("STATUS", "INFO")),
    *(
        (verb, "alter agent", {"name": "target", "report_info": ""})
        for verb in ("AGENT.REPORT", "API.AGENT.HEARTBEAT.target")
    ),
    *(
        (f"API.{verb}.target", "publish agent", {"input": 1, "wait": False})
        for verb in ("AGENT.INVOKE", "PIPELINE.RUN")
    ),
    ("API.TOOL.INVOKE.missing", "publish agent", {}),
    ("API.PIPELINE.CREATE", "create agent", {"name": "new", "steps": [{"agent": "target"}]}),
    ("API.RUN.STEP.a", "consume agent", {"step": "a"}),
    ("API.RUN.INPUT.a", "alter agent", {"step": "a", "input": 1}),
    ("API.RUN.RETRY.a", "consume,publish agent", {}),
    ("API.TASK.REPLY.a.b", "alter agent", {"output": 1}),
    ("API.TASK.ANSWER.a", "alter agent", {"input": 1, "wait": False}),
    ("API.TASK.RETRY.a", "consume,publish agent", {"wait": False}),
    ("API.TASK.LIST", "consume agent", {"limit": 1}),
    ("API.CHUNK.PUT", "publish agent", {"data": "YQ=="}),
    ("API.CHUNK.GET." + "0" * 24, "consume agent", {"task_id": "a"}),
    ("API.TASK.WAIT", "consume agent", {"task_ids": ["a"], "wait_ms": 0}),
    *((f"API.{kind}.{verb}.a", "consume,alter agent", {}) for kind in ("TASK", "RUN") for verb in ("STATUS", "CANCEL")),
    *(
        (f"API.{verb}.target", "delete agent", {})
        for verb in ("AGENT.DEREGISTER", "TOOL.DEREGISTER", "PIPELINE.DELETE")
    ),
    ("AGENT.UNREGISTER", "delete agent", {"name": "new"}),
]
CONSUME = "consume stream; consume group"
SUBSCRIPTION = {"topic": "target", "subString": "*", "expressionType": "TAG"}
# The same for RocketMQ's remoting codes.
REMOTING = [
    *((code, "publish stream", {}) for code in (10, 310, 320, 37)),
    *((code, CONSUME, {}) for code in (11, 361, 14, 15, 29, 30, 31, 35, 36, 38, 105, 106, 206)),
    (34, CONSUME, {"clientID": "a", "consumerDataSet": [{"groupName": "a", "subscriptionDataSet": [SUBSCRIPTION]}]}),
    *(
        (code, CONSUME, {"consumerGroup": "a", "clientId": "a", "mqSet": [{"topic": "target", "queueId": 0}]})
        for code in (41, 42)
    ),
    *((code, CONSUME, {}) for code in (12, 21, 26, 28, 32, 33, 100, 101, 201, 202, 203, 204, 208, 222, 224, 300, 304)),
    *((code, CONSUME, {}) for code in (102, 305, 307, 314, 315, 317, 324, 325, 343, 351, 352, 200050, 200051, 200053)),
    *(
        (code, f"{CONSUME}; delete group", {"topic": "target", "consumerGroup": "a", "clientId": "a"})
        for code in (400, 401)
    ),
    (46, CONSUME, {"subscriptionData": SUBSCRIPTION}),
    (17, "create,alter stream", {}),
    (200, "delete group", {"groupName": "a", "groupRetryPolicy": {"customizedRetryPolicy": {"next": [1]}}}),
    (207, "delete group", {}),
    *((code, "delete stream", {}) for code in (215, 216)),
]
GRPC = dict.fromkeys(("SendMessage", "EndTransaction", "QueryRoute", "Telemetry"), "publish stream")
GRPC |= dict.fromkeys(("ReceiveMessage", "AckMessage", "ChangeInvisibleDuration", "QueryAssignment"), CONSUME)
GRPC |= dict.fromkeys(("ForwardMessageToDeadLetterQueue", "Heartbeat", "NotifyClientTermination"), CONSUME)


def match_arms(file, start):
    """Returns the patterns of the match arms in a source file that begin with the regular expression `start`."""
    source = (ROOT / "crates" / file).read_text().partition("#[cfg(test)]")[0]
    arms = re.findall(rf"^ +({start}.*?) =>", source, re.MULTILINE)
    assert arms, file
    return arms


def test_every_protocol_request_is_classified():
    for requests, files in (
        (JETSTREAM, ("protocols/jetstream/src/api.rs", "protocols/jetstream/src/consumers.rs")),
        (MQ9, ("services/mq9/src/commands.rs", "services/mq9/src/agents/subjects.rs")),
    ):
        subjects = [{"API", *subject.split(".")} for subject, _, _ in requests]
        for arm in (arm for file in files for arm in match_arms(file, r'[\[(]?(?:verb @ \()?"[A-Z]')):
            # Acknowledgements and flow control are not requests of the API.
            tokens = set(re.findall(r"\b[A-Z]{2,}\b", arm)) - {"ACK", "FC"}
            candidates = [set().union(*subjects)] if "|" in arm else subjects
            assert any(tokens <= subject for subject in candidates), arm
    codes = re.findall(r"\d+", " ".join(match_arms("protocols/rocketmq/src/remoting.rs", r"\d")))
    assert set(map(int, codes)) <= {code for code, _, _ in REMOTING}
    assert {arm.strip('"') for arm in match_arms("protocols/rocketmq/src/grpc.rs", '"[A-Z]')} == set(GRPC)


def expensive_values(valid, size):
    """Returns JSON texts of about `size` bytes that can stand in the place of a value."""
    items = ['{"":0}']
    if isinstance(valid, list):
        items.append(json.dumps(valid[0] if valid else "a"))
    values = ["[" + ",".join([item] * (size // (len(item) + 1))) + "]" for item in items]
    if isinstance(valid, list):
        values.append(json.dumps([f"target.{number:x}" for number in range(size // 16)]))
    if isinstance(valid, dict):
        values.append(json.dumps(valid | {"x" * (size // 2): [0] * min(size // 6, 10**8 // size)}))
        values.append(json.dumps(valid | {f"{number:x}": "" for number in range(size // 13)}))
    if isinstance(valid, str):
        values.append('"' + "a./" * (size // 3) + '"')
    if isinstance(valid, int):
        values.append(str(2**31 - 1))
    return values


def with_holes(value):
    """Yields each part of a value, with a copy of the value in which "@" replaces it."""
    yield value, "@"
    if isinstance(value, dict):
        yield from ((part, value | {key: rest}) for key in value for part, rest in with_holes(value[key]))
    elif isinstance(value, list) and value:
        yield from ((part, [rest]) for part, rest in with_holes(value[0]))


def expensive_bodies(valid, sizes, optional=()):
    holes = [*with_holes(valid), *((part, valid | {key: "@"}) for key, part in optional if key not in valid)]
    for part, rest in holes:
        for size in sizes:
            yield from (json.dumps(rest).replace('"@"', value).encode() for value in expensive_values(part, size))


def documented_fields(route):
    """Yields the name and an empty value of each field that openapi.json has for the body."""
    body = route.operation.get("requestBody", {}).get("content", {}).get("application/json", {})
    schema = OPENAPI["components"]["schemas"].get(body.get("schema", {}).get("$ref", "").rpartition("/")[2], {})
    for name, field in schema.get("properties", {}).items():
        empty = {"string": "", "integer": 0, "array": []}
        yield name, next((value for kind, value in empty.items() if kind in field.get("type", "")), {})


@pytest.fixture
def target(tmp_path):
    with populated_target(tmp_path, f"[memory]\nbudget = {BUDGET}\n") as target:
        target.excesses, target.idle_bytes = [], target.server.rss_bytes()
        yield target
        assert not target.excesses, "\n".join(target.excesses)


@contextlib.contextmanager
def measured(target, name, limit=BUDGET // 2):
    """Records an excess if the resident memory grows by more than `limit`, or by more than the budget in all."""
    Path(f"/proc/{target.server.process.pid}/clear_refs").write_text("5")
    before = target.server.rss_bytes()
    yield
    peak = target.server.rss_bytes(peak=True)
    if peak > min(before + limit, max(before, target.idle_bytes + BUDGET)):
        target.excesses.append(f"{name}: from {before // MIB} to {peak // MIB} MiB")


USERS = pytest.mark.parametrize("has_grant", [False, True], ids=["no grant", "smallest grant"])


@pytest.mark.performance
@USERS
def test_http_request_takes_bounded_memory(target, has_grant):
    for route in ROUTES:
        target.grant(route.grants * has_grant)
        path, body = target.fill(route)
        with measured(target, route):
            target.call("eve", route, name="a." * 10_000, subject="a/" * 5_000)
            for name in (it["name"] for it in route.operation.get("parameters", []) if it["in"] == "query"):
                for value in ("*a" * 25_000, 2**31 - 1, 10_000)[: 1 if "wait" in name else 3]:
                    target.request("eve", route.method, f"{path}{'&' if '?' in path else '?'}{name}={value}", body)
            sizes = (15_000, 45_000, 2_000_000) if body else (2_000_000,)
            for expensive in expensive_bodies(json.loads(body or "null"), sizes, documented_fields(route)):
                target.request("eve", route.method, path, expensive)


@pytest.mark.performance
@USERS
@pytest.mark.parametrize(("prefix", "requests"), [("$JS.API", JETSTREAM), ("$mq9.AI", MQ9)], ids=["JetStream", "mq9"])
def test_nats_request_takes_bounded_memory(target, has_grant, prefix, requests):
    for subject, grants, valid in requests:
        target.grant(parse_grants(grants) * has_grant)
        with measured(target, subject):
            for body in expensive_bodies(valid, (30_000, 250_000, 1_000_000)):
                with target.nats("eve") as client:
                    client.request(f"{prefix}.{subject}", body)


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def archive(*entries):
    entries = [(b"H", b"RobustMQ snapshot 1"), *entries]
    return snappy.StreamCompressor().add_chunk(b"".join(struct.pack("<cI", kind, len(it)) + it for kind, it in entries))


def record(offset=0, value=b"", headers=0):
    tail = b"\1" + varint(2 * len(value)) + value + varint(2 * headers) + bytes(2 * headers)
    return b"R", struct.pack("<QqH", offset, 0, 4) + b"copy" + tail


def restore(client, chunk):
    """Returns the answer to the first chunk of a restore, or the refusal to start it."""
    response = client.request("$JS.API.STREAM.RESTORE.copy", {"config": {"name": "copy", "subjects": ["copy"]}})
    subject = json.loads(response).get("deliver_subject")
    if subject:
        response = client.request(subject, chunk)
        # An incomplete restore ends with the deletion of its stream.
        client.request(subject, b"")
    return response


@pytest.mark.performance
@USERS
def test_restore_takes_bounded_memory(target, has_grant):
    target.grant(
        parse_grants("create,publish,consume,delete stream; publish,consume subject; consume group") * has_grant
    )
    consumer = (b"C", b'{"durable_name": "c", "ack_policy": "explicit"}')
    chunks = {
        "headers": archive(record(headers=9_000_000)),
        "records with headers": archive(*(record(offset, headers=1000) for offset in range(5000))),
        "value": archive(record(value=bytes(15 * MIB))),
        "consumer": archive((b"C", b"[" + b'{"":0},' * 2_000_000)),
        "consumer state": archive(consumer, (b"S", b"\1\0c" + bytes(40 + 21 * 900_000))),
        "empty frames": archive() + b"\xfe\0\0\0" * 250_000,
    }
    with target.nats("eve") as client:
        assert (restore(client, archive(record(headers=1), consumer)) == b"") == has_grant
        for name, chunk in chunks.items():
            with measured(target, name, BUDGET):
                restore(client, chunk)


def field(number, content):
    """Encodes a length-delimited field of Protocol Buffers."""
    return varint(number << 3 | 2) + varint(len(content)) + content


@pytest.mark.performance
@USERS
def test_rocketmq_request_takes_bounded_memory(target, has_grant):
    created = target.admin("POST", "users/eve/access-keys")
    key, secret, now = created["access_key"], created["secret_key"], time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    signature = f"MQv2-HMAC-SHA1 Credential={key}, Signature={hmac.digest(secret.encode(), now.encode(), 'sha1').hex()}"
    headers = [("x-mq-client-id", "a"), ("x-mq-date-time", now), ("authorization", signature)]
    zeros = bytes(2 * BUDGET)
    # A message with an id and the body encoding GZIP.
    compressed = field(1, field(2, b"target")) + field(3, field(3, b"id") + b"\x28\2") + field(4, gzip.compress(zeros))
    repeated = [field(number, b"") * count for number in range(1, 5) for count in (30_000, 1_000_000)]
    bodies = [field(1, compressed) * 8, *repeated, *(field(number, it) for number in (1, 2) for it in repeated)]
    for method, grants in GRPC.items():
        target.grant(parse_grants(grants) * has_grant)
        with (
            measured(target, method),
            grpc.insecure_channel("{}:{}".format(*target.server.address("rocketmq"))) as channel,
        ):
            for body in bodies:
                call = channel.unary_stream(f"/apache.rocketmq.v2.MessagingService/{method}")(body, 30, headers)
                with contextlib.suppress(grpc.RpcError):
                    list(call)
                assert call.code() not in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.DEADLINE_EXCEEDED), method
    fields = dict.fromkeys(("topic", "consumerGroup", "groupName", "a", "b"), "target")
    fields |= dict.fromkeys(("queueId", "queueOffset", "commitOffset", "timestamp", "e"), 0)
    fields |= dict.fromkeys(("maxMsgNums", "readQueueNums", "writeQueueNums"), 2**31 - 1)
    compressed, batch = zlib.compress(zeros), struct.pack(">I18x", 22) * 150_000
    for code, grants, valid in REMOTING:
        target.grant(parse_grants(grants) * has_grant)
        with measured(target, code), RemotingClient(target.server.address("rocketmq_remoting"), key, secret) as client:
            client.call(106)
            client.request(code, compressed, **fields, f=1, sysFlag=1)
            for body in (batch, *expensive_bodies(valid, (30_000, 1_000_000))):
                client.request(code, body, **fields, f=0, sysFlag=0)


def compound(code, count, items):
    """Encodes a list, a map or an array of AMQP 1.0."""
    return struct.pack(">BII", code, len(items) + 4, count) + items


def expensive_amqp_values(size):
    """Returns values of about `size` bytes with deep nesting, many items, or items that take no bytes."""
    nulls, entries = compound(0xF0, size // 2, b"\x40"), size // 10
    return [
        b"\0\x44" * (size // 2) + b"\x40",
        compound(0xF0, 2**32 - 1, b"\x40"),
        compound(0xD0, size, b"\x45" * size),
        compound(0xD0, entries, nulls * entries),
        # An array states the descriptor of all its items once.
        compound(0xF0, size // 2, b"\0" + frames.encode(frames.symbol("a" * (size // 2))) + b"\x50" + bytes(size // 2)),
        compound(0xD1, 2 * entries, b"".join(b"\xa3\7x-%05x\x41" % number for number in range(entries))),
    ]


@pytest.mark.performance
@USERS
def test_amqp_1_0_frame_takes_bounded_memory(target, has_grant):
    target.grant(parse_grants("publish queue") * has_grant)

    @contextlib.contextmanager
    def session(name, limit=BUDGET // 2):
        with measured(target, name, limit), frames.RawClient(target.server.address("amqp")) as client:
            client.begin("eve", target.tokens["eve"])
            with contextlib.suppress(ConnectionError):
                yield client
                client.put(frames.CLOSE)
                client.until(frames.CLOSE)

    for size in (30_000, 120_000, 4_000_000):
        for shape, value in enumerate(expensive_amqp_values(size)):
            entry = compound(0xD1, 2, b"\xa3\3x-a" + value)
            with session(f"attach, shape {shape}") as client:
                fields = b"\xa1\1a\x43\x41" + b"\x40" * 10 + entry
                client.send(frames.frame(b"\0\x53\x12" + compound(0xD0, 14, fields)))
            for section in (b"\x72" + entry, b"\x72" + value, b"\x74" + entry, b"\x74" + value):
                with session(f"section {section[0]:#x}, shape {shape}") as client:
                    assert client.attach(0, "/queues/target") or not has_grant
                    client.transfer(0, 0, b"\0\x53" + section + b"\0\x53\x77\x40")
    # A connection can have 64 MiB of incomplete messages.
    with session("incomplete messages", BUDGET) as client:
        for handle in [handle for handle in range(200) if client.attach(handle, None)]:
            client.transfer(handle, handle, bytes(900_000), is_complete=False)


@pytest.mark.performance
def test_lists_and_unread_responses_take_bounded_memory(target):
    target.grant(parse_grants("create agent; create,consume mailbox; consume subject"))
    for number in range(200):
        tool = {"name": f"t{number}", "input_schema": {"type": "object", "a": [{"": 0}] * 300}}
        assert target.request("eve", "POST", "/api/v1/agent-tools", tool)[0] == 200
    with measured(target, "tools"):
        assert target.request("eve", "GET", "/api/v1/agent-tools?limit=10000")[0] == 200
    value = {"value": {"base64": base64.b64encode(b"\1" * 500_000).decode()}}
    target.admin("POST", "mailboxes/target/messages", value)
    query = next(route for route in ROUTES if "mq9_query_mailbox" in route.body)
    for request in (("POST", *target.fill(query)), ("GET", "/api/v1/messages?filter=big")):
        with measured(target, request[1], BUDGET), contextlib.ExitStack() as stack:
            for connection in [target.open("eve", *request) for _ in range(60)]:
                stack.callback(connection.close)
                # The server closes a streaming response for which it has no memory.
                with contextlib.suppress(ConnectionError):
                    stack.enter_context(connection.getresponse())
            for _ in range(10):
                target.admin("POST", "messages", {"subject": "big", "transient": True} | value)
