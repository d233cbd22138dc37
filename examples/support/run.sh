#!/usr/bin/env bash
# Runs main.py of the example in the directory $1, and passes the other arguments to it.
set -euo pipefail
support=$(cd "$(dirname "$0")" && pwd)
# Python warns if the path of its virtual environment contains `..`.
python=${PYTHON:-$(cd -P "$support/../.." && pwd)/.venv/bin/python}
[ -x "$python" ] || python=python3
if ! "$python" -c 'import confluent_kafka, nats, paho.mqtt' 2>/dev/null; then
    echo "The example needs the Python packages confluent-kafka, nats-py and paho-mqtt." \
        "Run 'make run' once, or set PYTHON." >&2
    exit 1
fi
PYTHONPATH=$support exec "$python" -B "$1/main.py" "${@:2}"
