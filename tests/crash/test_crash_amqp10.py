"""Runs the crash test of runner.py with AMQP 1.0 clients beside those of MQTT."""

from runner import Options, crash_test


def test_kills_do_not_lose_reorder_or_duplicate_accepted_messages(request):
    rounds, seed = map(request.config.getoption, ("--rounds", "--seed"))
    counts = crash_test(Options(rounds, seed, quick=0.5, only_mqtt=True, amqp10=True)).counts
    assert counts["kills"] == rounds + 1 and counts["processed acks"], counts
