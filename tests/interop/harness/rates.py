"""Measures what many publishers achieve together under a rate quota."""

import time
from concurrent.futures import ThreadPoolExecutor


def seconds_to_publish(publishers, each):
    """Calls each publisher `each` times, all publishers in parallel."""

    def run(publish):
        for _ in range(each):
            assert publish("rate.topic")

    began = time.monotonic()
    with ThreadPoolExecutor(len(publishers)) as pool:
        list(pool.map(run, publishers))
    return time.monotonic() - began
