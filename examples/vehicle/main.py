"""A vehicle drives through two tunnels. Its control loop never needs the uplink, and no driving data is lost.

perception  vehicle.objects     ->  planning
planning    vehicle.trajectory  ->  control
control     drive.frame         ->  the hub through the uplink
the hub     the bucket `fleet`  ->  its mirror in the vehicle, which planning watches
"""

import asyncio
import json
import secrets
import time

from edge import TIMEOUT_S, check, percentiles, run, say, until
from nats.js.api import ExternalStream, StreamSource

CYCLES_PER_SECOND = 100
TUNNEL_S = 1.5
FADE_S = 0.2
# The key that the hub changes while the vehicle is in each tunnel, and its new value.
UPDATES = [("map", "2026.2"), ("speed_limit", "80")]
FIRST_SETTINGS = [("map", "2026.1"), ("speed_limit", "100")]


class Vehicle:
    """Perception, planning and control, each with its own NATS connection."""

    def __init__(self, site):
        self.site, self.is_driving, self.cycles = site, True, 0
        self.updates, self.frames, self.latencies = [], [], []

    async def start(self):
        self.perception, self.planning, self.control = [await self.site.nats() for _ in range(3)]
        jetstream = self.planning.jetstream(timeout=TIMEOUT_S)
        # The bucket `fleet` is the stream KV_fleet. Its mirror can be read while the hub is unreachable.
        origin = StreamSource("KV_fleet", external=ExternalStream("$JS.hub.API"))
        await jetstream.add_stream(name="KV_fleet", mirror=origin, max_msgs_per_subject=1)
        self.bucket = await jetstream.key_value("fleet")
        self.watching = asyncio.create_task(self.watch(await self.bucket.watchall()))
        await self.planning.subscribe("vehicle.objects", cb=self.plan)
        await self.control.subscribe("vehicle.trajectory", cb=self.steer)
        await asyncio.gather(self.planning.flush(), self.control.flush())

    async def watch(self, watcher):
        async for entry in watcher:
            if entry:
                self.updates.append((entry.key, entry.value.decode()))

    async def perceive(self):
        while self.is_driving:
            objects = {"cycle": self.cycles, "seen_at": time.monotonic()}
            self.cycles += 1
            await self.perception.publish("vehicle.objects", json.dumps(objects).encode())
            await asyncio.sleep(1 / CYCLES_PER_SECOND)

    async def plan(self, message):
        trajectory = json.loads(message.data) | dict(self.updates)
        await self.planning.publish("vehicle.trajectory", json.dumps(trajectory).encode())

    async def steer(self, message):
        trajectory = json.loads(message.data)
        self.latencies.append(time.monotonic() - trajectory["seen_at"])
        # The control loop does not wait for the disk. The server stores the frame, because it goes up.
        self.frames.append(trajectory | {"lidar": secrets.token_urlsafe(750)})
        await self.control.publish("drive.frame", json.dumps(self.frames[-1]).encode())


async def main(network):
    fleet = await (await network.hub.nats()).jetstream(timeout=TIMEOUT_S).create_key_value(bucket="fleet")
    for key, value in FIRST_SETTINGS:
        await fleet.put(key, value.encode())
    uploads = await network.read_uploads()
    vehicle = Vehicle(network.site)
    await vehicle.start()
    await until("the vehicle has its settings", lambda: vehicle.updates == FIRST_SETTINGS)
    say(f"The vehicle starts with {dict(vehicle.updates)}, and records a frame of 1 kB in each cycle.")
    driving = asyncio.create_task(vehicle.perceive())
    await until("the upload has started", lambda: len(uploads) >= CYCLES_PER_SECOND // 2)

    offline_reads, expected_reads = [], []
    for tunnel, (key, value) in enumerate(UPDATES, 1):
        network.uplink.cut()
        say(f"Tunnel {tunnel}: the uplink is cut. The hub has {len(uploads)} of {vehicle.cycles} frames.")
        await fleet.put(key, value.encode())
        await asyncio.sleep(TUNNEL_S)
        expected_reads.append(dict(FIRST_SETTINGS + UPDATES[: tunnel - 1])[key])
        offline_reads.append((await vehicle.bucket.get(key)).value.decode())

        before = len(uploads)
        network.uplink.restore()
        await until("the upload continues", lambda before=before: len(uploads) > before)
        network.uplink.cut()
        say(f"The uplink returns, but fails during the upload. The hub has {len(uploads)} of {vehicle.cycles} frames.")
        await asyncio.sleep(FADE_S)
        network.uplink.restore()
        await until(f"the vehicle has {key} {value}", lambda update=(key, value): update in vehicle.updates)
        say(f"The uplink is back, and {key} changes from {offline_reads[-1]} to {value}.")

    vehicle.is_driving = False
    await driving
    await until("the hub has all frames", lambda: len(uploads) >= vehicle.cycles)
    await network.until_uploaded(uploads)
    say(f"The vehicle parks. The hub has {len(uploads)} of {vehicle.cycles} frames.")

    say(f"Time from perception through planning to control: {percentiles(vehicle.latencies)}.")
    cycles = [frame["cycle"] for frame in vehicle.frames]
    check("Control got every cycle once and in order.", cycles, list(range(vehicle.cycles)))
    check("The hub has every frame once and in order.", [json.loads(one.data) for one in uploads], vehicle.frames)
    check("The settings could be read in every tunnel.", offline_reads, expected_reads)
    check("Planning got every update once and in order.", vehicle.updates, FIRST_SETTINGS + UPDATES)


if __name__ == "__main__":
    run(main)
