"""Resources report the options that were accepted, because declarative tools replace a resource that differs.

Each generator creates one resource per option, and yields the declaration with a function that reads it back. The options
of the admin API come from its OpenAPI document and those of Kafka from DescribeConfigs, so new ones are included.
"""

import itertools
import json
import tomllib
import urllib.request
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka import admin as kafka

from harness import amqp
from harness.api import Api
from harness.kafka import bootstrap
from harness.management import Management
from harness.nats import RawClient
from harness.rocketmq import RemotingClient
from harness.servers import ADMIN_PASSWORD
from harness.waiting import TIMEOUT

OPENAPI = json.loads((Path(__file__).parents[3] / "docs/reference/openapi.json").read_text())
NAMES = (f"r{number}" for number in itertools.count())
SECOND = 10**9
LOGIN = ("admin", ADMIN_PASSWORD)


def each(options, base=None):
    """Yields a new name and a declaration for each option. A tuple lists several values of an option."""
    for key, values in options.items():
        for value in values if isinstance(values, tuple) else (values,):
            yield next(NAMES), (base or {}) | {key: value}


def contains(reported, declared):
    if isinstance(declared, dict) and isinstance(reported, dict):
        return all(key in reported and contains(reported[key], value) for key, value in declared.items())
    return reported == declared and type(reported) is type(declared)


def result(futures):
    [future] = futures.values()
    return future.result(TIMEOUT)


def kafka_admin(server, login=None):
    settings = {"bootstrap.servers": bootstrap(server), "log_level": 0, "reconnect.backoff.max.ms": 100}
    if login:
        settings |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
        settings |= {"sasl.username": login[0], "sasl.password": login[1]}
    return kafka.AdminClient(settings)


def set_configs(admin, kind, name, configs):
    entries = [kafka.ConfigEntry(*pair, incremental_operation=kafka.AlterConfigOpType.SET) for pair in configs.items()]
    result(admin.incremental_alter_configs([kafka.ConfigResource(kind, name, incremental_configs=entries)]))


KAFKA_VALUES = {
    "cleanup.policy": ("compact", "delete,compact", "compact,delete", ""),
    "compression.type": ("uncompressed", "gzip", "snappy", "lz4", "zstd"),
    "follower.replication.throttled.replicas": ("*",),
    "leader.replication.throttled.replicas": ("1:1,0:1",),
    "message.timestamp.type": ("LogAppendTime",),
    "min.cleanable.dirty.ratio": ("0.001", "0.333"),
    "share.auto.offset.reset": ("earliest", "by_duration:PT1H"),
    "share.isolation.level": ("read_committed",),
}


def kafka_values(name, default):
    """Returns the default, which must count as set once it is declared, and other values."""
    if default in ("true", "false"):
        return ("true", "false")
    return (default, *(KAFKA_VALUES.get(name) or [str(int(default) + 1 if 0 < int(default) < 2**31 else 7)]))


def kafka_configs(server):
    admin = kafka_admin(server)

    def describe(kind, name):
        return result(admin.describe_configs([kafka.ConfigResource(kind, name)])).values()

    def read(kind, name):
        # Terraform's provider takes every config whose source is not a default for a declared one.
        return [(one.name, one.value) for one in describe(kind, name) if one.source not in (4, 5)]

    result(admin.create_topics([kafka.NewTopic("plain")]))
    for kind in ("topic", "group"):
        options = {one.name: kafka_values(one.name, one.value) for one in describe(kind, "plain")}
        for name, configs in each(options):
            if kind == "topic":
                topics = [kafka.NewTopic(f"{name}-new", config=configs), kafka.NewTopic(name)]
                assert not any(future.exception(TIMEOUT) for future in admin.create_topics(topics).values()), configs
                yield list(configs.items()), partial(read, kind, f"{name}-new")
            set_configs(admin, kind, name, configs)
            yield list(configs.items()), partial(read, kind, name)


ACL_OPERATIONS = {
    "TOPIC": "ALL READ WRITE CREATE DELETE ALTER DESCRIBE DESCRIBE_CONFIGS ALTER_CONFIGS",
    "GROUP": "ALL READ DELETE DESCRIBE DESCRIBE_CONFIGS",
    "BROKER": "ALL ALTER DESCRIBE DESCRIBE_CONFIGS ALTER_CONFIGS",
    "TRANSACTIONAL_ID": "ALL WRITE DESCRIBE",
}


def kafka_access(server):
    admin = kafka_admin(server, LOGIN)

    def read(user):
        query = kafka.AclBindingFilter("ANY", None, "ANY", user, None, "ANY", "ANY")
        return sorted(map(repr, admin.describe_acls(query).result(TIMEOUT)))

    def read_scram(user):
        infos = result(admin.describe_user_scram_credentials([user])).scram_credential_infos
        return [(info.mechanism, info.iterations) for info in infos]

    for kind, operations in ACL_OPERATIONS.items():
        patterns = [("a.b", "LITERAL"), ("a", "PREFIXED"), ("*", "LITERAL")]
        patterns = [("kafka-cluster", "LITERAL")] if kind == "BROKER" else patterns
        for pattern, (host, effect) in itertools.product(patterns, [("*", "ALLOW"), ("10.1.2.3", "DENY")]):
            user = f"User:{next(NAMES)}"
            acls = [kafka.AclBinding(kind, *pattern, user, host, one, effect) for one in operations.split()]
            assert not any(future.exception(TIMEOUT) for future in admin.create_acls(acls).values())
            # The removal of one ACL leaves the others, also one that allows the same.
            result(admin.delete_acls([kafka.AclBindingFilter(kind, *pattern, user, host, "DESCRIBE", effect)]))
            yield sorted(repr(acl) for acl in acls if acl.operation.name != "DESCRIBE"), partial(read, user)
    for mechanism in (kafka.ScramMechanism.SCRAM_SHA_256, kafka.ScramMechanism.SCRAM_SHA_512):
        user, info = next(NAMES), kafka.ScramCredentialInfo(mechanism, 5000)
        result(admin.alter_user_scram_credentials([kafka.UserScramCredentialUpsertion(user, info, b"a password")]))
        yield [(mechanism, 5000)], partial(read_scram, user)


POLICY = {
    "expires": 3_600_000,
    "message-ttl": (0, 2**33),
    "max-length": (0, 5),
    "max-length-bytes": 2**33,
    "overflow": ("drop-head", "reject-publish", "reject-publish-dlx"),
    "dead-letter-exchange": ("", "dead"),
    "dead-letter-strategy": ("at-most-once", "at-least-once"),
    "delivery-limit": (-1, 3),
    "delayed-retry-type": ("disabled", "failed"),
    "delayed-retry-min": 1000,
    "delayed-retry-max": 5000,
    "consumer-timeout": 60_000,
    "max-in-memory-length": 1,
    "max-in-memory-bytes": 1,
    "queue-leader-locator": "balanced",
    "queue-master-locator": "min-masters",
    "queue-mode": "lazy",
    "queue-version": 2,
}
STREAM_POLICY = {"max-age": "7D", "stream-max-segment-size-bytes": 10**6, "stream-filter-size-bytes": 32}
UNKNOWN = {"x-own": ("text", 7, True, ["b", "a"], {"a": {"b": 1}})}


def as_arguments(policy):
    return {f"x-{key}": value for key, value in policy.items()} | UNKNOWN


def amqp_topology(server):
    management, api = Management.of(server, *LOGIN), Api(server, *LOGIN)
    arguments = as_arguments(POLICY) | {"x-max-priority": 5, "x-single-active-consumer": (True, False)}
    queues = [
        *each(arguments),
        *each(arguments | {"x-quorum-initial-group-size": 1}, {"x-queue-type": "quorum"}),
        *each(as_arguments(STREAM_POLICY), {"x-queue-type": "stream"}),
        *each({"x-dead-letter-routing-key": "a.b"}, {"x-dead-letter-exchange": "dead", "x-queue-type": "classic"}),
    ]
    kinds = ("direct", "fanout", "topic", "headers", "x-consistent-hash", "x-random", "x-delayed-message")
    of_exchange = {"alternate-exchange": "other", "x-delayed-type": "topic", "hash-header": "h", "x-own": 1}
    exchange = {"type": "topic", "durable": True, "auto_delete": False, "internal": False, "arguments": of_exchange}

    def read_arguments(name):
        return [management.get("queues", "/", name)["arguments"], api.get(f"queues/{name}")["arguments"]]

    def read_bindings(*path):
        return [(one["routing_key"], one["arguments"]) for one in management.get(*path)]

    with amqp.connect(server.address("amqp"), *LOGIN) as connection:
        channel = connection.channel()
        for name, arguments in queues:
            channel.queue_declare(f"{name}-amqp", durable=True, arguments=arguments)
            management.put("queues", "/", f"{name}-http", durable=True, arguments=arguments)
            put(api, f"queues/{name}-admin", {"arguments": arguments})
            for way in ("amqp", "http", "admin"):
                yield [arguments] * 2, partial(read_arguments, f"{name}-{way}")
        for name, declared in each({"type": kinds, "auto_delete": True, "internal": True}, exchange):
            channel.exchange_declare(name, declared["type"], **{k: v for k, v in declared.items() if k != "type"})
            management.put("exchanges", "/", f"{name}-http", **declared)
            channel.queue_declare(name, durable=True)
            key = "12" if declared["type"] == "x-consistent-hash" else "a.*.#.#.b/c"
            binding = {"routing_key": key, "arguments": {"x-match": "any", "a": 1}}
            channel.queue_bind(name, name, **binding)
            management.post("bindings", "/", "e", f"{name}-http", "e", name, **binding)
            for source, target in ((name, "q"), (f"{name}-http", "e")):
                yield declared, partial(management.get, "exchanges", "/", source)
                yield [tuple(binding.values())], partial(read_bindings, "bindings", "/", "e", source, target, name)
        for name, binding in each({"routing_key": ("", "#.#", "a.#.*", "a/b.+", "a..b")}):
            channel.queue_declare(name, durable=True)
            channel.queue_bind(name, "amq.topic", **binding)
            yield [(binding["routing_key"], {})], partial(read_bindings, "bindings", "/", "e", "amq.topic", "q", name)


def rabbitmq_settings(server):
    management = Management.of(server, *LOGIN)

    def declare(declared, *path):
        management.put(*path, **declared)
        return declared, partial(management.get, *path)

    policy = {"pattern": "^a\\.", "definition": {"max-length": 1}}
    definitions = tuple(one for _, one in each(POLICY | STREAM_POLICY | {"alternate-exchange": "other"}))
    targets = {"apply-to": ("queues", "classic_queues", "quorum_queues", "streams"), "priority": (-1, 7)}
    for kind, options in (("policies", targets | {"definition": definitions}), ("operator-policies", targets)):
        for name, declared in each(options, policy):
            yield declare(declared, kind, "/", name)
    types = ("classic", "quorum", "stream")
    for vhost, declared in each(
        {"description": "a", "tags": ["b", "a"], "default_queue_type": types, "tracing": False}
    ):
        yield declare(declared, "vhosts", vhost)
    for user, declared in each({"tags": ([], ["policymaker", "own", "administrator", "monitoring"], ["management"])}):
        yield declare(declared, "users", user)
        yield declare({"configure": "", "write": "^(a b|c{2})$", "read": ".*"}, "permissions", vhost, user)
        topic = {"exchange": "amq.topic", "write": "^{username}\\.", "read": ".*"}
        _, read = declare(topic, "topic-permissions", vhost, user)
        yield [topic | {"user": user, "vhost": vhost}], read
    for owner, name, limits in (
        ("vhost", vhost, {"max-connections": 0, "max-queues": 9}),
        ("user", user, {"max-connections": 3}),
    ):
        for limit, value in limits.items():
            management.put(f"{owner}-limits", name, limit, value=value)
        yield [{owner: name, "value": limits}], partial(management.get, f"{owner}-limits", name)


STREAM_FLAGS = """no_ack allow_direct deny_delete deny_purge allow_rollup_hdrs allow_msg_ttl allow_msg_counter allow_atomic
    allow_batched allow_msg_schedules"""
STREAM = dict.fromkeys(STREAM_FLAGS.split(), True) | {
    "description": "a",
    "subjects": ["z.*", "a/b.>"],
    "retention": ("interest", "workqueue"),
    "max_consumers": (-1, 7),
    "max_msgs": (-1, 2**40),
    "max_bytes": 10**6,
    "max_age": 3600 * SECOND + 1,
    "max_msgs_per_subject": 7,
    "max_msg_size": 1000,
    "discard": "new",
    "storage": "memory",
    "duplicate_window": SECOND + 1,
    "compression": "s2",
    "first_seq": 7,
    "mirror": {"name": "origin", "opt_start_seq": 3, "filter_subject": "origin.a"},
    "sources": (
        [{"name": "origin", "opt_start_time": "2020-01-02T03:04:05.123456789Z"}],
        [{"name": "origin", "subject_transforms": [{"src": "origin.*", "dest": "b.{{wildcard(1)}}"}]}],
        [{"name": "far", "external": {"api": "$JS.far.API", "deliver": "near"}}],
    ),
    "consumer_limits": {"inactive_threshold": SECOND, "max_ack_pending": 7},
    "subject_transform": {"src": ">", "dest": "changed.>"},
    "subject_delete_marker_ttl": 2 * SECOND,
    "persist_mode": "async",
    "metadata": {"a": "b"},
    "placement": {"cluster": "east", "tags": ["b", "a"]},
}
CONSUMER = {
    "description": "a",
    "deliver_policy": ("last", "new"),
    "ack_policy": ("none", "all"),
    "ack_wait": SECOND + 1,
    "max_deliver": (-1, 7),
    "backoff": [SECOND, 2 * SECOND],
    "filter_subject": "origin.a",
    "filter_subjects": (["origin.a"], ["origin.b", "origin.a"]),
    "replay_policy": "original",
    "sample_freq": ("50", "50%"),
    "max_waiting": 7,
    "max_ack_pending": (-1, 7),
    "headers_only": True,
    "max_batch": 7,
    "max_expires": SECOND,
    "max_bytes": 1000,
    "inactive_threshold": 3600 * SECOND,
    "metadata": {"a": "b"},
    "pause_until": "2100-01-02T03:04:05Z",
}


def jetstream(server):
    def call(subject, body=None):
        text = json.dumps(body) if body else ""
        with RawClient(server.address("nats")) as client:
            client.send(f"SUB _INBOX.a 1\r\nPUB $JS.API.{subject} _INBOX.a {len(text)}\r\n{text}\r\n")
            answer = json.loads(client.message()[-1])
        return answer.get("config", answer)

    call("STREAM.CREATE.origin", {"name": "origin", "subjects": ["origin.*"]})
    for name, declared in (
        *each(STREAM),
        *each({"discard_new_per_subject": True}, {"discard": "new", "max_msgs_per_subject": 1}),
        *each({"mirror_direct": True}, {"mirror": {"name": "origin"}}),
        *each({"republish": {"src": "in.*", "dest": "out.$1", "headers_only": True}}, {"subjects": ["in.*"]}),
    ):
        assert "error" not in call(f"STREAM.CREATE.{name}", declared | {"name": name}), declared
        yield declared, partial(call, f"STREAM.INFO.{name}")
    push = {"deliver_subject": "pushed", "idle_heartbeat": SECOND}
    for name, declared in (
        *each(CONSUMER),
        *each({"deliver_group": "g", "flow_control": True, "rate_limit_bps": 8000}, push),
        *each({"opt_start_seq": 7}, {"deliver_policy": "by_start_sequence"}),
        *each({"opt_start_time": "2020-01-02T03:04:05.123456789Z"}, {"deliver_policy": "by_start_time"}),
        *each({"priority_policy": ("overflow", "prioritized")}, {"priority_groups": ["a"]}),
        *each({"priority_timeout": SECOND}, {"priority_groups": ["a"], "priority_policy": "pinned_client"}),
    ):
        config = {"durable_name": name, "ack_policy": "explicit"} | declared
        call(f"CONSUMER.CREATE.origin.{name}", {"stream_name": "origin", "config": config})
        yield config, partial(call, f"CONSUMER.INFO.origin.{name}")


ROCKETMQ_TOPIC = {"readQueueNums": 2, "writeQueueNums": 2}
ROCKETMQ_GROUP = {
    "consumeFromMinEnable": False,
    "consumeBroadcastEnable": False,
    "consumeMessageOrderly": True,
    "retryQueueNums": 2,
    "retryMaxTimes": 3,
    "groupRetryPolicy": tuple({"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [7] * n}} for n in (1, 2, 18)),
    "brokerId": 1,
    "whichBrokerWhenConsumeSlowly": 2,
    "notifyConsumerIdsChangedEnable": False,
    "groupSysFlag": 1,
    "consumeTimeoutMinute": 3,
}


def rocketmq(server):
    def call(code, body=b"", **fields):
        with RemotingClient(server.address("rocketmq_remoting")) as client:
            header, answer = client.request(code, body, **fields)
        assert header["code"] == 0, header
        return json.loads(answer or "null")

    options = {"writeQueueNums": 1, "perm": (2, 4, 7), "order": True, "topicFilterType": "MULTI_TAG", "topicSysFlag": 1}
    for name, declared in each(options, ROCKETMQ_TOPIC):
        call(17, topic=name, **{key: "true" if value is True else value for key, value in declared.items()})
        yield declared, partial(call, 351, topic=name)
    for name, declared in each(ROCKETMQ_GROUP):
        call(200, declared | {"groupName": name})
        yield declared, partial(call, 352, group=name)
    for attributes in ("+message.type=FIFO,+queue.type=SimpleCQ", "-queue.type", ""):
        call(17, topic="changed", attributes=attributes, **ROCKETMQ_TOPIC)
    yield [{"message.type": "FIFO"}], lambda: [call(351, topic="changed")["attributes"]]
    for attributes in ({"+a": "1", "+b": "2"}, {"-b": ""}):
        call(200, {"groupName": "changed", "attributes": attributes})
    yield [{"a": "1"}], lambda: [call(352, group="changed")["attributes"]]


def schema_registry(server):
    def call(path, body=None, method="GET"):
        url = "http://{}:{}/schema-registry/{}".format(*server.address("http"), path)
        data, headers = body and json.dumps(body).encode(), {"Content-Type": "application/json"}
        with urllib.request.urlopen(
            urllib.request.Request(url, data, headers, method=method), timeout=TIMEOUT
        ) as answer:
            return json.load(answer)

    call("subjects/base/versions", {"schemaType": "JSON", "schema": "{}"}, "POST")
    options = {
        "metadata": {"properties": {"owner": "a"}},
        "ruleSet": {
            "domainRules": [{"name": "a", "kind": "CONDITION", "mode": "WRITE", "type": "CEL", "expr": "true"}]
        },
        "references": [{"name": "base.json", "subject": "base", "version": 1}],
    }
    for name, declared in each(options, {"schemaType": "JSON", "schema": '{"type":"object","title":"a"}'}):
        call(f"subjects/{name}/versions", declared, "POST")
        yield declared, partial(call, f"subjects/{name}/versions/1")
    for name, declared in each({"compatibility": ("NONE", "FORWARD", "FULL_TRANSITIVE")}, {"normalize": True}):
        call(f"config/{name}", declared, "PUT")
        yield {"compatibilityLevel": declared["compatibility"], "normalize": True}, partial(call, f"config/{name}")
    for name, declared in each({"mode": ("READONLY", "IMPORT")}):
        call(f"mode/{name}", declared, "PUT")
        yield declared, partial(call, f"mode/{name}")


# The fields that each resource of the admin API needs.
RESOURCES = {
    "buckets/{bucket}": {},
    "connectors/{name}": {"definition": "type = 'sink'\nfrom = 'rule/in'\nurl = 'http://127.0.0.1:1'"},
    "exchanges/{name}": {"kind": "topic"},
    "kv/{bucket}": {},
    "pipelines/{name}": {"definition": "to = 'rule/out'\nfrom = 'rule/in'"},
    "policies/{kind}/{name}": {"pattern": "^none", "definition": {"max-length": 1}},
    "queues/{name}": {},
    "quotas/{id}": {},
    "rocketmq/groups/{name}": {},
    "roles/{name}": {},
    "streams/{name}": {},
    "users/{name}": {},
}
# Messages, and the settings that other generators declare.
OTHER_ROUTES = {
    "buckets/{bucket}/objects/{name}",
    "kv/{bucket}/keys/{key}",
    "consumers/{stream}/{name}/config",
    "tenant/settings",
}
# The values that do not follow from the type of a field.
VALUES = {
    "apply_to": "queues",
    "arguments": {"x-own": 1},
    "create_only": (),
    "dead_letter_queue": (),
    "durable": True,
    "filters": ["z/+", "a/#"],
    "grants": ["deny consume queue z", "allow from 10.0.0.0/8 publish subject a/**"],
    "history": 7,
    "min_dirty_percent": 7,
    "nkeys": ["UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4"],
    "partitions": 3,
    "max_per_subject": 7,
    "max_message_bytes": 1001,
    "max_value_bytes": 1001,
    "max_retries": 7,
    "retry_delays_ms": [2000, 1000],
    "redelivery_delay": ({"min_ms": 1000}, {"type": "failed", "min_ms": 1000, "max_ms": 5000}),
    "roles": ["admin"],
    "schema": "a",
    "tenant": "other",
    "republish_destination": "stored.>",
    "republish_source": ">",
    "transform_destination": "archive.>",
    "transform_source": ">",
}
# The stream settings that are valid only together with others.
PREREQUISITES = {
    "allow_schedules": {"allow_rollup": True},
    "discard_new_per_subject": {"max_per_subject": 7, "discard": "new"},
    "discard_unread": {"retention_policy": "interest"},
    "republish_headers_only": {"republish_destination": "stored.>"},
    "republish_source": {"republish_destination": "stored.>"},
    "transform_source": {"transform_destination": "archive.>"},
}


def with_prerequisites(declared):
    for name in declared.keys() & PREREQUISITES:
        declared = PREREQUISITES[name] | declared
    return declared


def put(api, path, body=None):
    status, answer = api.request("PUT", path, body)
    assert status < 300, (path, body, answer)


def values_of(schema, base):
    """Returns examples of a schema. An object has one for each value of each field."""
    if "$ref" in schema:
        schema = OPENAPI["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    if "enum" in schema:
        return tuple(schema["enum"])
    if "properties" in schema:
        known = VALUES | base
        # Discarding new messages needs a limit.
        base = base | {"max_bytes": 10**8} if "discard" in schema["properties"] else base
        fields = {
            name: known[name] if name in known else values_of(one, {}) for name, one in schema["properties"].items()
        }
        return tuple(with_prerequisites(declared) for _, declared in each(fields, base))
    assert "integer" in schema["type"] or "boolean" in schema["type"], f"add an example to VALUES for {schema}"
    return 100_000_001 if "integer" in schema["type"] else (True, False)


def admin_api(server):
    api = Api(server, *LOGIN)
    put(api, "tenants/other")
    for route, methods in OPENAPI["paths"].items():
        route = route.removeprefix("/api/v1/")
        if "get" not in methods or "requestBody" not in methods.get("put", {}) or route in OTHER_ROUTES:
            continue
        for declared in values_of(
            methods["put"]["requestBody"]["content"]["application/json"]["schema"], RESOURCES[route]
        ):
            name = next(NAMES)
            path = route.format(name=name, bucket=name, kind="user", id=f"tenant:{name}")
            if is_quota := route == "quotas/{id}":
                put(api, f"tenants/{name}")
            put(api, path, declared)
            if isinstance(declared.get("definition"), str):
                # A rule is reported with the same values, but in the server's own layout.
                yield (
                    tomllib.loads(declared["definition"]),
                    lambda path=path: tomllib.loads(api.get(path)["definition"]),
                )
            else:
                yield {"limits": declared} if is_quota else declared, partial(api.get, path)
    put(api, "queues/retried", {"dead_letter_queue": "dead"})
    yield {"dead_letter": {"queue": "dead"}}, partial(api.get, "queues/retried")

    def listed(kind, name):
        [item] = [item for item in api.all(kind) if name in (item.get("name"), item.get("id"))]
        return item

    for kind, name, declared in (
        ("bans", "client:a", {"reason": "a"}),
        ("site-groups", "a", {"settings": "# a", "sites": ["z", "b"]}),
    ):
        put(api, f"{kind}/{name}", declared)
        yield declared, partial(listed, kind, name)
    put(api, "views/view", {"filter": "z/+"})
    yield {"filters": ["z/+"], "view": True}, partial(api.get, "streams/view")
    for name, declared in each({"description": "a", "max_deliveries": 3, "public": True}):
        assert api.request("POST", "mailboxes", declared | {"name": name})[0] == 201
        yield declared, partial(api.get, f"mailboxes/{name}")


WITH_USERS = [kafka_access, amqp_topology, rabbitmq_settings, admin_api]


@pytest.mark.parametrize("generate", [kafka_configs, jetstream, rocketmq, schema_registry, *WITH_USERS])
def test_declarations_are_reported_unchanged_also_after_a_restart(configured, generate, tmp_path):
    # Bucket streams need an object tier.
    server = configured(f'[tier]\nurl = "file://{tmp_path}/objects"\n[security]\nallowed_hosts = ["127.0.0.1:1"]')
    if generate in WITH_USERS:
        assert Api(server).request("POST", "setup", {"user": "admin", "password": ADMIN_PASSWORD})[0] == 201
    cases = list(generate(server))
    assert cases

    def check():
        pairs = [(declared, read()) for declared, read in cases]
        changed = [f"{declared} became {reported}" for declared, reported in pairs if not contains(reported, declared)]
        assert not changed, "\n".join(changed)

    check()
    server.kill_and_restart()
    check()


def test_message_size_is_accepted_only_if_such_a_message_is(robustmq, token):
    admin, too_large = kafka_admin(robustmq), 50 << 20
    result(admin.create_topics([kafka.NewTopic(token, config={"max.message.bytes": str(16 << 20)})]))
    producer, errors = Producer({"bootstrap.servers": bootstrap(robustmq), "message.max.bytes": too_large}), []
    producer.produce(token, bytes((16 << 20) - 100), on_delivery=lambda error, _: errors.append(error))
    assert (producer.flush(TIMEOUT), errors) == (0, [None])
    with pytest.raises(KafkaException, match="limits.max_message_bytes"):
        result(admin.create_topics([kafka.NewTopic(f"{token}2", config={"max.message.bytes": str(too_large)})]))
    with pytest.raises(KafkaException, match="limits.max_message_bytes"):
        set_configs(admin, "topic", token, {"max.message.bytes": str(too_large)})
    for request in (
        ("PUT", f"streams/{token}2", {"settings": {"max_message_bytes": too_large}}),
        ("PATCH", f"streams/{token}", {"max_message_bytes": too_large}),
        ("PUT", f"kv/{token}", {"max_value_bytes": too_large}),
    ):
        status, answer = Api(robustmq).request(*request)
        assert status == 400 and "limits.max_message_bytes" in str(answer), request


def test_option_is_refused_if_its_promise_cannot_be_kept(robustmq, token):
    put(Api(robustmq), f"streams/{token}", {"durability": "async"})
    with pytest.raises(KafkaException, match="durable stream"):
        set_configs(kafka_admin(robustmq), "topic", token, {"flush.messages": "1"})
    with RemotingClient(robustmq.address("rocketmq_remoting")) as client:
        for attribute, reason in (
            ("+cleanup.policy=COMPACTION", "retention"),
            ("+reserve.time=720", "retention"),
            ("+a=" + "b" * 1024, "exceed"),
        ):
            assert reason in client.request(17, topic=token, attributes=attribute, **ROCKETMQ_TOPIC)[0]["remark"]
    status, answer = Management.of(robustmq).request("PUT", ("vhosts", token), {"tracing": True})
    assert status == 400 and "tracing" in answer["reason"]
