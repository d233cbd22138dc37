"""Starts the hub and the site of an example, joined by an uplink that can be cut.

ROBUST_SERVER_BIN names the server, by default bin/robust-server. ROBUST_SITE_BIN can name another one for the site, such
as the edge build. Both servers use free ports on the loopback address and a temporary directory.
"""

import asyncio
import contextlib
import inspect
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.request
from pathlib import Path

import nats

HOST = "127.0.0.1"
TIMEOUT_S = 30
STARTED = time.monotonic()


class Failure(Exception):
    """The example did not get the expected result."""


def say(text):
    print(f"{time.monotonic() - STARTED:5.1f} s  {text}", flush=True)


def check(claim, actual, expected=True):
    """Prints a claim if the two values are equal, and otherwise ends the example."""
    if actual != expected:
        raise Failure(f"{claim}\n  expected {expected!r:.500}\n  found    {actual!r:.500}")
    print(f"     ok  {claim}", flush=True)


async def until(description, condition):
    """Waits until a function, which can be asynchronous, returns a true value."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        result = condition()
        if await result if inspect.isawaitable(result) else result:
            return
        await asyncio.sleep(0.05)
    raise Failure(f"Waited {TIMEOUT_S} s until {description}.")


def percentiles(seconds):
    """Describes a list of latencies."""
    ordered = sorted(seconds)
    median, p99 = (ordered[len(ordered) * percent // 100] * 1000 for percent in (50, 99))
    return f"median {median:.2f} ms, p99 {p99:.2f} ms, {len(ordered):,} samples"


class Server:
    """A server process. `ports` has the port of each protocol."""

    def __init__(self, binary, config, directory, *options):
        if not os.access(binary, os.X_OK):
            raise Failure(f"The server {binary} does not exist. Run 'make build', or set ROBUST_SERVER_BIN.")
        self.log_path, self.ports, self.clients = directory / f"{config.stem}.log", {}, []
        # The server reads its settings from variables with this prefix.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ROBUST_SERVER_")}
        # The edge build rejects the keys of the protocols that it omits.
        sections = tomllib.loads(subprocess.check_output([binary, "config", "show"], env=environment, text=True))
        protocols = [name for name in ("http", "mqtt", "nats", "kafka", "amqp") if name in sections]
        command = [binary, "start", "--config", config, "--data-dir", directory / config.stem, *options]
        command += [f"--set={name}.listen={HOST}:0" for name in protocols]
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def is_ready(self):
        if self.process.poll() is not None:
            raise Failure(f"The {self.log_path.stem} has exited with status {self.process.returncode}.")
        log = self.log_path.read_text()
        self.ports = {name: int(port) for name, port in re.findall(r"listening (\w+) \S*?:(\d+)", log)}
        return " ready in " in log

    async def nats(self):
        """Returns a new NATS connection."""
        url = f"nats://{HOST}:{self.ports['nats']}"
        self.clients.append(await nats.connect(url, connect_timeout=TIMEOUT_S, allow_reconnect=False))
        return self.clients[-1]

    async def get(self, path):
        """Returns a resource of the admin API."""

        def fetch():
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://{HOST}:{self.ports['http']}/api/v1/{path}", timeout=TIMEOUT_S) as response:
                return json.load(response)

        return await asyncio.to_thread(fetch)

    async def stop(self):
        try:
            for client in self.clients:
                await client.close()
        finally:
            self.process.kill()
            self.process.wait()


class Uplink:
    """A TCP proxy between the site and the hub. `sent` counts the bytes from the site."""

    def __init__(self, hub_port):
        self.hub_port, self.is_cut, self.sent, self.writers = hub_port, False, 0, set()

    async def serve(self, from_site, to_site):
        with contextlib.closing(to_site), contextlib.suppress(OSError):
            from_hub, to_hub = await asyncio.open_connection(HOST, self.hub_port)
            await asyncio.gather(self._copy(from_site, to_hub, is_upload=True), self._copy(from_hub, to_site))

    async def _copy(self, reader, writer, is_upload=False):
        self.writers.add(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while not self.is_cut and (data := await reader.read(1 << 16)) and not writer.is_closing():
                self.sent += len(data) if is_upload else 0
                writer.write(data)
                await writer.drain()
        self.writers.remove(writer)

    def cut(self):
        """Ends the connections, with the data that is in transit, and carries no new ones until `restore`."""
        self.is_cut = True
        for writer in self.writers:
            writer.transport.abort()

    def restore(self):
        self.is_cut = False


class Network:
    """The `hub`, the `site` and the `uplink` of an example."""

    def __init__(self, hub, site, uplink):
        self.hub, self.site, self.uplink = hub, site, uplink

    async def status(self):
        """Returns what `robust-ctl site list` shows at the site."""
        return (await self.site.get("sites"))["items"][0]

    async def until_status(self, **expected):
        async def matches():
            return expected.items() <= (await self.status()).items()

        await until(f"the site reports {expected}", matches)

    async def read_uploads(self):
        """Returns a list to which the messages in the hub's stream `sites` are appended, from the first one."""
        messages = []

        async def append(message):
            messages.append(message)

        jetstream = (await self.hub.nats()).jetstream(timeout=TIMEOUT_S)
        await jetstream.subscribe("sites.>", stream="sites", cb=append, ordered_consumer=True)
        return messages

    async def until_uploaded(self, messages):
        """Waits until the site has nothing more to upload, and a list from `read_uploads` is complete."""
        await self.until_status(backlog_records=0)
        stream = await (await self.hub.nats()).jetstream(timeout=TIMEOUT_S).stream_info("sites")
        await until("all uploads are read", lambda: len(messages) >= stream.state.messages)


def server_binary():
    return os.environ.get("ROBUST_SERVER_BIN") or Path(__file__).resolve().parents[2] / "bin/robust-server"


async def _run(example, configs, directory):
    binary = server_binary()
    async with contextlib.AsyncExitStack() as stack:
        hub = Server(binary, configs / "hub.toml", directory, f"--set=leafnode.listen={HOST}:0")
        stack.push_async_callback(hub.stop)
        await until("the hub is ready", hub.is_ready)

        uplink = Uplink(hub.ports["leafnode"])
        proxy = await asyncio.start_server(uplink.serve, HOST, 0)
        stack.push_async_callback(until, "the uplink is closed", lambda: not uplink.writers)
        stack.callback(uplink.cut)
        stack.callback(proxy.close)

        options = ["--profile=edge", f"--set=sync.hub=nats-leaf://{HOST}:{proxy.sockets[0].getsockname()[1]}"]
        site = Server(os.environ.get("ROBUST_SITE_BIN") or binary, configs / "site.toml", directory, *options)
        stack.push_async_callback(site.stop)
        await until("the site is ready", site.is_ready)

        network = Network(hub, site, uplink)
        await network.until_status(state="online")
        say(f"The site is connected. The console of the hub is at http://{HOST}:{hub.ports['http']}.")
        await example(network)
        if (status := Path(f"/proc/{site.process.pid}/status")).exists():
            peak_kib = int(re.search(r"VmHWM:\s+(\d+)", status.read_text())[1])
            say(f"Peak memory of the site: {peak_kib / 1024:.1f} MiB.")


def run(example):
    """Runs `example(network)` with the hub.toml and the site.toml that are beside the main program."""
    run_in_directory(lambda directory: _run(example, Path(sys.argv[0]).parent, directory))


def run_in_directory(example):
    """Runs `example(directory)` with a temporary directory, and shows the logs in it after a failure."""
    with tempfile.TemporaryDirectory(prefix="robustmq-example-") as directory:
        try:
            asyncio.run(example(Path(directory)))
        except Exception as error:
            for log in Path(directory).glob("*.log"):
                print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
            if isinstance(error, Failure):
                sys.exit(f" FAILED  {error}")
            raise
    print("The result is correct.")
