"""Kills under load, judged (see runner.py): KILL_ROUNDS or --rounds of them, KILL_SEED or --seed."""

import os

import pytest

from runner import Options, kills


# In most rounds clients catch up before the kill; in a storm most owe and are owed everything. Restless
# MQTT clients lose their connections and take over from themselves all the time.
REGIMES = {"load": {}, "storm": {"quick": 0.9, "rate": 2.0}, "restless": {"restless": 2.0, "only_mqtt": True}}
# What must have happened: a run in which nothing did proves nothing.
ALWAYS = ["redelivered", "reread"]
WITH_OTHERS = ["commits", "positions", "surely processed acks"]
WHEN_RESTLESS = ["cuts", "takeovers"]


@pytest.mark.parametrize("regime", REGIMES)
def test_nothing_acknowledged_is_lost_moved_reordered_or_repeated_by_kills(request, capsys, regime):
    options = Options(
        **REGIMES[regime],
        rounds=request.config.getoption("--rounds"),
        seed=request.config.getoption("--seed"),
        keep=os.environ.get("KILL_KEEP", ""),
    )
    with capsys.disabled():
        print()
        try:
            verdict = kills(options)
        except AssertionError as error:
            pytest.fail(str(error), pytrace=False)
    counts = verdict.counts
    assert counts["kills"] == options.rounds + 1
    assert counts["acked"] > 100 * options.rounds
    expected = ALWAYS + (WHEN_RESTLESS if options.restless else []) + ([] if options.only_mqtt else WITH_OTHERS)
    assert all(counts[what] for what in expected), counts
