"""A factory raises alerts locally, and uploads averages and anomalies instead of its readings.

sensors (MQTT)  factory/LINE/SENSOR/temp  ->  the pipelines of site.toml
pipelines       alerts/overheating        ->  the control room (NATS), and the hub through the uplink
                averages/LINE             ->  the hub through the uplink
"""

import argparse
import asyncio
import concurrent.futures
import json
import math
import multiprocessing
import time

import sensors
from edge import check, percentiles, run, say, until


async def cut_uplink(network, alerts, seconds):
    """Cuts the uplink for the second third of the run."""
    await until("the first alert arrives", lambda: alerts)
    say(f"The control room has its first alert: {alerts[0]['sensor']} is at {alerts[0]['temp']} °C.")
    await asyncio.sleep(seconds / 3)
    network.uplink.cut()
    before = len(alerts)
    say("The uplink is cut. The pipelines keep running, and their results wait on the disk of the factory.")
    await asyncio.sleep(seconds / 3)
    backlog = (await network.status())["backlog_records"]
    network.uplink.restore()
    say(
        f"The uplink is back. During the outage, {len(alerts) - before} alerts were raised and {backlog} results waited."
    )


def by_time(readings):
    """Sorts readings. Those of different connections can overtake each other."""
    return sorted((round(reading["time"], 3), reading["sensor"], reading["temp"]) for reading in readings)


def is_right(average, temps):
    exact = (average["readings"], average["max"]) == (len(temps), max(temps))
    return exact and math.isclose(average["mean"], sum(temps) / len(temps))


async def main(network, options):
    alerts, latencies = [], []

    async def on_alert(message):
        alerts.append(json.loads(message.data))
        latencies.append(time.time() - alerts[-1]["time"] / 1000)

    control_room = await network.site.nats()
    await control_room.subscribe("alerts.>", cb=on_alert)
    await control_room.flush()
    uploads = await network.read_uploads()

    say(f"{options.sensors:,} sensors connect, and send {options.rate:,} readings per second for {options.seconds} s.")
    # The sensors have their own process, so that they do not delay the control room.
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        arguments = network.site.ports["mqtt"], options.sensors, options.rate, options.seconds
        measuring = asyncio.wrap_future(pool.submit(sensors.measure, *arguments))
        sent, _ = await asyncio.gather(measuring, cut_uplink(network, alerts, options.seconds))
    total = options.rate * options.seconds
    say(f"The sensors have sent {total:,} readings, {total / sent.seconds:,.0f} per second. The last windows close.")

    await until("the control room has all alerts", lambda: len(alerts) >= len(sent.anomalies))
    await until("the hub has all results", lambda: len(uploads) >= len(sent.anomalies) + len(sent.windows))
    await network.until_uploaded(uploads)
    anomalies = [json.loads(upload.data) for upload in uploads if ".alerts." in upload.subject]
    averages = [json.loads(upload.data) for upload in uploads if ".averages." in upload.subject]
    say(f"The hub has {len(anomalies)} anomalies and {len(averages)} averages, such as:\n{'':9}{averages[-1]}")
    say(f"Time from a sensor to the control room: {percentiles(latencies)}.")

    check("The control room got one alert for each anomaly.", by_time(alerts), by_time(sent.anomalies))
    check("The hub has the same anomalies in the same order.", anomalies, alerts)
    windows = [(average["group"], average["start"]) for average in averages]
    check("The hub has one average for each line and second.", sorted(windows), sorted(sent.windows))
    wrong = [average for average, window in zip(averages, windows) if not is_right(average, sent.windows[window])]
    check("Each average has the right count, mean and maximum.", wrong, [])
    uploaded = network.uplink.sent
    share = f"{uploaded:,} of {sent.bytes:,} bytes, or 1/{sent.bytes // uploaded}"
    check(f"The uplink carried at most a fiftieth of the data: {share}.", uploaded * 50 <= sent.bytes)


if __name__ == "__main__":
    parser = argparse.ArgumentParser("run", formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--sensors", type=int, default=1_000, help="number of sensors, at most 1,000")
    parser.add_argument("--rate", type=int, default=10_000, help="readings per second of all sensors together")
    parser.add_argument("--seconds", type=int, default=9, help="duration of the measurements")
    options = parser.parse_args()
    run(lambda network: main(network, options))
