"""Core NATS with nats-py, the Go client and raw protocol lines."""

import json
import os
import socket
import subprocess

import nats.errors
import pytest

from harness.auth_proxy import PASSWORD, USER
from harness.kafka import cache
from harness.nats import RawClient, flush_fully, with_nats
from harness.waiting import TIMEOUT

pytestmark = [pytest.mark.core, pytest.mark.one_worker, pytest.mark.with_login, pytest.mark.on_cluster]

PROTOCOL = "nats"


@pytest.fixture
def address(server):
    return server.address("nats")


GO = {
    "request": "re: ping",
    "queue": "total 300 members 3",
    "no-responders": "no responders",
    "headers": "red,blue kept body",
    "unsub-after": "received 3",
    "max-payload": "largest 1048576",
    "drain": "received 1000",
}


@pytest.mark.parametrize("scenario", GO)
@pytest.mark.other_programs
def test_go_client_scenario(address, scenario):
    done = subprocess.run(
        [cache() / "bin/nats-go-client", f"nats://{address[0]}:{address[1]}", scenario],
        capture_output=True,
        text=True,
        timeout=60,
        stdin=subprocess.DEVNULL,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == GO[scenario]


def test_request_gets_reply(address, token):
    async def scenario(client, service):
        async def reply(message):
            await message.respond(b"re: " + message.data)

        await service.subscribe(token, cb=reply)
        await flush_fully(service)
        got = await client.request(token, b"question", timeout=TIMEOUT)
        assert got.data == b"re: question"

    with_nats(address, scenario)


def test_request_without_responders_fails_immediately(address, token):
    async def scenario(client):
        with pytest.raises(nats.errors.NoRespondersError):
            await client.request(token, b"", timeout=TIMEOUT)

    with_nats(address, scenario)


def test_queue_group_delivers_each_message_to_one_member(address, token):
    async def scenario(publisher, one, two, three):
        members = [await client.subscribe(f"{token}.*", "workers") for client in (one, two, three)]
        plain_subscriber = await one.subscribe(f"{token}.>")
        ends = [await client.subscribe(f"end.{token}", f"g{n}") for n, client in enumerate((one, two, three))]
        for client in (one, two, three):
            await flush_fully(client)
        for number in range(300):
            await publisher.publish(f"{token}.x", b"%d" % number)
        # A member's PONG can overtake deliveries from another connection, but the publisher's last message cannot.
        await publisher.publish(f"end.{token}")
        for end in ends:
            await end.next_msg(TIMEOUT)
        all_messages = [(await plain_subscriber.next_msg(TIMEOUT)).data for _ in range(300)]
        assert all_messages == [b"%d" % n for n in range(300)]
        shares = []
        for member in members:
            shares.append([])
            for _ in range(member.pending_msgs):
                shares[-1].append(int((await member.next_msg(TIMEOUT)).data))
        assert sorted(sum(shares, [])) == list(range(300))
        assert all(len(share) > 30 for share in shares), [len(share) for share in shares]

    with_nats(address, scenario)


def test_headers_arrive_as_sent(address, token):
    async def scenario(client):
        subscription = await client.subscribe(token)
        await client.publish(token, b"body", headers={"Colour": "red", "lower": "kept", "Empty": ""})
        got = await subscription.next_msg(TIMEOUT)
        assert got.data == b"body"
        assert got.headers == {"Colour": "red", "lower": "kept", "Empty": ""}

    with_nats(address, scenario)


def test_queue_group_loses_no_messages_when_member_unsubscribes(address, token):
    sent = 2000
    with RawClient(address) as publisher, RawClient(address) as remaining:
        remaining.send(f"SUB {token} q 1\r\n").ping()
        for _ in range(20):
            with RawClient(address) as leaving:
                leaving.send(f"SUB {token} q 1\r\n").ping()
                publisher.send(f"PUB {token} 1\r\nx\r\n" * sent)
                leaving.send("UNSUB 1\r\nPING\r\n")
                left = 0
                while (line := leaving.next_line()) != b"PONG":
                    assert line, "closed"
                    left += line == b"x"
            for _ in range(sent - left):
                remaining.message()


def test_queue_group_loses_no_messages_when_member_takes_one(address, token):
    with RawClient(address) as publisher, RawClient(address) as once, RawClient(address) as steady:
        once.send(f"SUB {token} q 1\r\nUNSUB 1 1\r\n").ping()
        steady.send(f"SUB {token} q 1\r\n").ping()
        publisher.send(f"PUB {token} 1\r\nx\r\n" * 100)
        once.message()
        for _ in range(99):
            steady.message()


def test_wildcards_match_tokens(address, token):
    async def scenario(client):
        cases = {
            f"{token}.*": ["a", "b"],
            f"{token}.>": ["a", "b", "a.b", "a.b.c"],
            f"{token}.*.b": ["a.b"],
            f"{token}.a.>": ["a.b", "a.b.c"],
            "*.a.b": ["a.b"],
        }
        for pattern, expected in cases.items():
            subscription = await client.subscribe(pattern)
            for name in ("a", "b", "a.b", "a.b.c"):
                await client.publish(f"{token}.{name}", name.encode())
            await client.publish(token, b"the token alone matches no pattern")
            # Wait for each message, because the client updates `pending_msgs` late.
            got = [(await subscription.next_msg(TIMEOUT)).data.decode() for _ in expected]
            await client.flush()
            assert (got, subscription.pending_msgs) == (expected, 0), pattern
            await subscription.unsubscribe()

    with_nats(address, scenario)


def test_unsub_max_counts_from_subscription_start(address, token):
    with RawClient(address) as raw:
        raw.send(f"SUB {token} 1\r\n")
        raw.send(f"PUB {token} 1\r\na\r\n")
        assert raw.message()[4] == b"a"
        raw.send("UNSUB 1 3\r\n")
        raw.send(f"PUB {token} 1\r\nx\r\n" * 5)
        assert raw.message()[4] == raw.message()[4] == b"x"
        raw.ping()


def test_echo_false_suppresses_own_messages(address, token):
    with RawClient(address, echo=False) as raw, RawClient(address) as other:
        raw.send(f"SUB {token} 1\r\nPUB {token} 4\r\nmine\r\n").ping()
        other.send(f"PUB {token} 5\r\nyours\r\n").ping()
        assert raw.message()[4] == b"yours"


def test_info_advertises_capabilities(address):
    with RawClient(address) as raw:
        info = raw.info
        assert info["headers"] is True
        assert info["max_payload"] == 1_048_576
        assert info["proto"] == 1
        assert info["server_id"] and info["server_name"] and info["version"]
        assert info["client_id"] > 0
        assert bool(info.get("auth_required")) == bool(os.environ.get("INTEROP_LOGIN")) and not info.get("tls_required")


def test_verbose_clients_get_ok_for_each_operation(address, token):
    with RawClient(address, verbose=True) as raw:
        assert raw.next_line() == b"+OK"
        raw.send(f"SUB {token} 1\r\n")
        assert raw.next_line() == b"+OK"
        raw.send(f"PUB {token} 1\r\na\r\n")
        # The delivery and +OK may arrive in either order.
        lines = [raw.next_line(), raw.next_line(), raw.next_line()]
        assert sorted(lines) == sorted([b"+OK", f"MSG {token} 1 1".encode(), b"a"])
        raw.send("UNSUB 1\r\n")
        assert raw.next_line() == b"+OK"
        raw.ping()


def test_pedantic_client_gets_invalid_subject_errors(address, token):
    with RawClient(address, pedantic=True) as raw:
        raw.send("PUB a.*.b 1\r\nx\r\n")
        assert raw.next_line() == b"-ERR 'Invalid Publish Subject'"
        raw.ping()
        raw.send("SUB a..b 1\r\n")
        assert raw.next_line() == b"-ERR 'Invalid Subject'"
        raw.send(f"SUB {token} 1\r\nPUB {token} 1\r\nx\r\n")
        assert raw.message()[4] == b"x", "the connection stays open"


def test_request_without_responders_gets_status_503(address, token):
    with RawClient(address) as raw:
        raw.send(f"SUB _INBOX.{token} 9\r\nPUB {token} _INBOX.{token} 0\r\n\r\n")
        subject, sid, _, headers, payload = raw.message()
        assert (subject, sid, payload) == (f"_INBOX.{token}".encode(), b"9", b"")
        assert headers.startswith(b"NATS/1.0 503\r\n") and headers.endswith(b"\r\n\r\n")


def test_no_responders_requires_headers(address):
    with RawClient(address, headers=False, no_responders=True) as raw:
        assert b"no responders requires headers support" in raw.next_line().lower()
        assert raw.next_line() is None


def test_client_without_header_support_gets_only_payload(address, token):
    with RawClient(address, headers=False, no_responders=False) as old, RawClient(address) as new:
        old.send(f"SUB {token} 1\r\n").ping()
        new.send(f"HPUB {token} 18 20\r\nNATS/1.0\r\nA: b\r\n\r\nhi\r\n").ping()
        assert old.next_line() == f"MSG {token} 1 2".encode()
        assert old.bytes(4) == b"hi\r\n"


def test_pong_follows_all_earlier_deliveries(address, token):
    with RawClient(address) as raw, RawClient(address) as watcher:
        watcher.send(f"SUB {token} 1\r\n").ping()
        raw.send(f"SUB {token} 1\r\n" + f"PUB {token} 1\r\nx\r\n" * 1_000 + "PING\r\n")
        for _ in range(1_000):
            assert raw.message()[4] == b"x"
        assert raw.next_line() == b"PONG"
        for _ in range(1_000):
            assert watcher.message()[4] == b"x"


def test_publisher_order_is_kept_across_subjects(address, token):
    with RawClient(address) as watcher, RawClient(address) as raw:
        watcher.send(f"SUB {token}.> 1\r\n").ping()
        raw.send("".join(f"PUB {token}.{n % 3} {len(str(n))}\r\n{n}\r\n" for n in range(600))).ping()
        assert [int(watcher.message()[4]) for _ in range(600)] == list(range(600))


def test_oversized_payload_closes_connection(address, token):
    with RawClient(address) as raw:
        raw.send(f"PUB {token} 1048577\r\n")
        assert raw.next_line() == b"-ERR 'Maximum Payload Violation'"
        assert raw.next_line() is None


def test_maximum_payload_arrives_unchanged(address, token):
    payload = bytes(n % 253 for n in range(1_048_576))
    with RawClient(address) as raw:
        raw.send(f"SUB {token} 1\r\nPUB {token} {len(payload)}\r\n".encode() + payload + b"\r\n")
        assert raw.message()[4] == payload


def test_binary_payloads_and_subjects_are_kept(address, token):
    payload = b"\x00\r\nMSG \xff" * 3
    with RawClient(address) as raw:
        subject = f"{token}.grüße.$x".encode()
        raw.send(b"SUB " + subject + b" s-1\r\n")
        raw.send(b"PUB " + subject + b" %d\r\n" % len(payload) + payload + b"\r\n")
        got = raw.message()
        assert (got[0], got[1], got[4]) == (subject, b"s-1", payload)


@pytest.mark.parametrize("line", ["BOGUS", "PUB", "SUB a", "HPUB x 99 3", "PUB a b c d"])
def test_malformed_line_closes_connection(address, line):
    with RawClient(address) as raw:
        raw.send(line + "\r\n" + "PING\r\n" * 3)
        response = raw.next_line()
        assert response is None or response.startswith(b"-ERR"), response
        while response is not None:
            response = raw.next_line()


def test_oversized_control_line_is_rejected(address):
    with RawClient(address) as raw:
        raw.send("SUB " + "a" * 5_000)
        response = raw.next_line()
        assert response in (None, b"-ERR 'maximum control line exceeded'"), response


def test_parser_ignores_case_and_extra_whitespace(address, token):
    with RawClient(address) as raw:
        raw.send(f"sub  {token}\t1\r\npub {token}   2\r\nok\r\n")
        assert raw.message()[4] == b"ok"
        raw.send("ping\r\n")
        assert raw.next_line() == b"PONG"


def test_slow_consumer_does_not_block_others(address, token):
    block = b"x" * 100_000
    slow = RawClient(address)
    slow.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    with RawClient(address) as quick, RawClient(address) as publisher:
        for client in (slow, quick):
            client.send(f"SUB {token} 1\r\n").ping()
        for _ in range(1_000):
            publisher.send(b"PUB %s %d\r\n" % (token.encode(), len(block)) + block + b"\r\n")
            assert quick.message()[4] == block
        publisher.ping()
    slow.close()


def test_second_connect_is_accepted(address):
    options = {"verbose": False, "name": "again"}
    # The server authenticates each CONNECT, but the proxy adds credentials only to the first.
    if os.environ.get("INTEROP_LOGIN"):
        options |= {"user": USER, "pass": PASSWORD}

    with RawClient(address) as raw:
        raw.send("CONNECT " + json.dumps(options) + "\r\n").ping()
