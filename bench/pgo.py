#!/usr/bin/env python3
"""Trains the profile for profile-guided optimization (PGO) of a release (ADR 33).

    bench/pgo.py --server BINARY --bench BINARY --output FILE [--seconds 3]

The server must be built with `-C profile-generate`. This program drives it through all protocols with
robust-bench and merges the recorded counts into one profile. scripts/package.sh calls it.
"""

import argparse
import base64
import hashlib
import hmac
import json
import os
import pathlib
import tempfile
import time

from benchlib.environment import build, log_progress, output_of, run
from benchlib.loads import robust_bench
from benchlib.mqtt_client import time_retained_delivery, write_retained
from benchlib.servers import start_robust

ASYNC = {"ROBUST_SERVER_DEFAULT_STREAM_DURABILITY": "async"}
KEY = "signing key for the training tokens"
JWT = {"SECRET": KEY, "ISSUER": "bench", "AUDIENCE": "robustmq", "GRANTS_CLAIM": "grants"}
USERS = {f"ROBUST_SERVER_JWT_{key}": value for key, value in JWT.items()}
GRANTS = ["allow publish,consume subject bench/**", "allow consume subject notices/*", "deny publish subject */*/stop"]

# Each load is (protocol, robust-bench arguments, server settings).
LOADS = [
    ("mqtt", "fan-out --subscribers 1000 --window 20", {}),
    ("mqtt", "fan-in --publishers 1000 --window 10", {}),
    ("mqtt", "pairs --publishers 500 --window 10", {}),
    ("mqtt", "pairs --publishers 10 --rate 10000", {}),
    ("mqtt", "fan-in --publishers 1000 --window 1 --qos 1", {}),
    ("mqtt", "fan-in --publishers 1000 --window 1 --qos 1", ASYNC),
    ("mqtt", "pairs --publishers 500 --window 10 --qos 1", ASYNC),
    ("mqtt", "pairs --publishers 100 --window 10 --qos 2", {}),
    ("mqtt", "connections --connections 3000 --connecting 500", {}),
    ("mqtt", "pairs --publishers 500 --window 10 --user ada", USERS),
    ("mqtt", "fan-in --publishers 1000 --window 1 --qos 1 --user ada", USERS),
    ("nats", "pairs --publishers 8 --window 200", {}),
    ("nats", "fan-out --subscribers 100 --window 20", {}),
    ("kafka", "publish --publishers 4 --window 2000", {}),
    ("kafka", "pairs --publishers 4 --rate 20000", {}),
    ("amqp", "queue --persistent --publishers 4 --subscribers 4 --window 100", {}),
    ("amqp", "pairs --publishers 8 --window 200", {}),
]


def token():
    """Returns a JWT (RFC 7519) with narrow permissions, which clients send as their password."""
    claims = {"sub": "ada", "iss": "bench", "aud": "robustmq", "exp": int(time.time()) + 3600, "grants": GRANTS}
    parts = [json.dumps(part).encode() for part in ({"alg": "HS256"}, claims)]
    signed = b".".join(base64.urlsafe_b64encode(part).rstrip(b"=") for part in parts)
    signature = hmac.digest(KEY.encode(), signed, hashlib.sha256)
    return (signed + b"." + base64.urlsafe_b64encode(signature).rstrip(b"=")).decode()


def train_recovery(binary, scratch, settings):
    """Writes 200,000 retained messages and restarts the server twice, to train recovery."""
    server = start_robust(binary, "mqtt", scratch, settings)
    write_retained(server, 200_000)
    for _ in range(2):
        server.stop()
        server.start()
        time_retained_delivery(server, "retained/7/+")
    server.stop()


def llvm_profdata():
    """Installs the llvm-profdata of the Rust toolchain. That of a distribution is too old for its profiles."""
    run("rustup", "-q", "component", "add", "llvm-tools")
    return pathlib.Path(output_of("rustc", "--print=target-libdir").strip()).parent / "bin/llvm-profdata"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=3, help="duration of each load")
    parser.add_argument("--threads", type=int, default=1, help="threads of the load generator")
    parser.add_argument("--server", required=True, help="an instrumented robust-server binary")
    parser.add_argument("--bench", required=True, help="a robust-bench binary")
    parser.add_argument("--output", required=True, type=pathlib.Path, help="the profile to write")
    options = parser.parse_args()
    tool = llvm_profdata()
    build(options)
    os.environ["ROBUST_PASSWORD"] = token()
    # The load generator may be instrumented too. Its counts must not enter the profile.
    os.environ["LLVM_PROFILE_FILE"] = os.devnull
    with tempfile.TemporaryDirectory(prefix="profile-") as directory:
        scratch = pathlib.Path(directory)
        for protocol, arguments, settings in LOADS:
            log_progress(f"{protocol}: {arguments}")
            settings = dict(settings, LLVM_PROFILE_FILE=scratch / "%p.profraw")
            server = start_robust(options.server, protocol, scratch, settings)
            result = robust_bench(options.bench, protocol, arguments, server, options)
            server.stop()
            if "error" in result:
                raise SystemExit(result["error"])
        log_progress("recovery of retained messages")
        train_recovery(options.server, scratch, {"LLVM_PROFILE_FILE": scratch / "%p.profraw"})
        run(tool, "merge", "--sparse", "-o", options.output, *scratch.glob("*.profraw"))
    log_progress(f"wrote {options.output}: {options.output.stat().st_size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
