"""Runs the crash test of runner.py. Set the rounds with --rounds or KILL_ROUNDS, the seed with --seed or KILL_SEED."""

import os

import pytest

from runner import Options, crash_test


WORKLOADS = {
    # In most rounds, the clients catch up before the kill.
    "load": {},
    # Most kills happen while the clients are still retransmitting and catching up.
    "storm": {"quick": 0.9, "rate": 2.0},
    # MQTT clients constantly drop their connections and take over their own sessions.
    "takeovers": {"disconnect_rate": 2.0, "only_mqtt": True},
}
# These counters must be above zero, or the run has not exercised the guarantees.
ALWAYS = ["redelivered", "reread"]
WITH_ALL_PROTOCOLS = ["commits", "positions", "processed acks", "confirmed acks", "key writes", "key conflicts"]
WITH_DISCONNECTS = ["cuts", "takeovers"]


@pytest.mark.parametrize("workload", WORKLOADS)
def test_kills_do_not_lose_move_reorder_or_duplicate_acknowledged_messages(request, capsys, workload):
    options = Options(
        **WORKLOADS[workload],
        rounds=request.config.getoption("--rounds"),
        seed=request.config.getoption("--seed"),
        keep=os.environ.get("KILL_KEEP", ""),
    )
    with capsys.disabled():
        print()
        try:
            verdict = crash_test(options)
        except AssertionError as error:
            pytest.fail(str(error), pytrace=False)
    counts = verdict.counts
    assert counts["kills"] == options.rounds + 1
    assert counts["acked"] > 100 * options.rounds
    expected = (
        ALWAYS
        + (WITH_DISCONNECTS if options.disconnect_rate else [])
        + ([] if options.only_mqtt else WITH_ALL_PROTOCOLS)
    )
    assert all(counts[name] for name in expected), counts
