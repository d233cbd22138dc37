#!/usr/bin/env bash
# Runs a cluster of three nodes on 127.0.0.1, 127.0.0.2 and 127.0.0.3 with the default ports.
#
#   cluster.sh          starts all nodes in the foreground, and founds the cluster the first time
#   cluster.sh node N   runs node N in the foreground, to bring it back after it was killed
#
# BIN_DIR has the programs (bin), and CLUSTER_DIR the data (data/cluster). DATA_SHARDS is the number of data shards (3).
set -euo pipefail

cd "$(dirname "$0")/.."
bin=${BIN_DIR:-bin}
directory=${CLUSTER_DIR:-data/cluster}
data_shards=${DATA_SHARDS:-3}

fail() {
    echo "cluster.sh: $*" >&2
    exit 1
}

run_node() {
    local host=127.0.0.$1 pid_file=$directory/node$1.pid
    if [[ -s $pid_file ]] && grep -qsF "node.name=node$1" "/proc/$(<"$pid_file")/cmdline"; then
        fail "node$1 is already running as process $(<"$pid_file"); stop it first"
    fi
    echo "$BASHPID" >"$pid_file"
    exec "$bin/robust-server" start --data-dir "$directory/node$1" \
        --set "node.name=node$1" \
        --set "cluster.listen=$host:7400" \
        --set cluster.peers=127.0.0.1:7400,127.0.0.2:7400,127.0.0.3:7400 \
        --set "cluster.secret=file:$directory/secret" \
        --set "cluster.data_shards=$data_shards" \
        --set "mqtt.listen=$host:1883" \
        --set "kafka.listen=$host:9092" \
        --set "nats.listen=$host:4222" \
        --set "amqp.listen=$host:5672" \
        --set "rocketmq.listen=$host:8081" \
        --set "rocketmq_remoting.listen=$host:9876" \
        --set "http.listen=$host:8088"
}

mkdir -p "$directory"
if [[ ! -s $directory/secret ]]; then
    (umask 077 && od -An -N32 -tx1 /dev/urandom | tr -d ' \n' >"$directory/secret")
fi
if [[ ${1:-} == node ]]; then
    run_node "${2:?usage: cluster.sh node 1|2|3}"
fi

ROBUST_CLUSTER_SECRET=$(<"$directory/secret")
export ROBUST_CLUSTER_SECRET
status() { "$bin/robust-ctl" --url http://127.0.0.1:8088 cluster "$@"; }
is_up() { status status >/dev/null 2>&1; }
! (: </dev/tcp/127.0.0.1/8088) 2>/dev/null || fail "another server is using port 8088 of 127.0.0.1; stop it first"

pids=()
trap 'kill "${pids[@]}" 2>/dev/null || true; wait' EXIT
trap 'exit 0' INT TERM
for number in 1 2 3; do
    # The prefix outlives Ctrl-C, so that the last lines of the node appear.
    run_node "$number" 2> >(trap '' INT TERM && sed -u "s/^/node$number | /" >&2) &
    pids+=("$!")
done

wait_until() {
    for _ in {1..300}; do
        for number in 1 2 3; do
            kill -0 "${pids[number - 1]}" 2>/dev/null || fail "node$number has exited; its last lines give the reason"
        done
        "$@" && return
        sleep 0.2
    done
    fail "the cluster did not start within a minute"
}
count() { status status -o json | tr -d ' \n' | { grep -o "$1" || true; } | wc -l; }
is_complete() { (($(count '"replica":"voter"') == 3 && $(count '"active":true') >= data_shards)); }

wait_until is_up
if [[ ! -e $directory/founded ]]; then
    status init --if-needed
    touch "$directory/founded"
fi
wait_until is_complete
status status

cat <<TEXT

The cluster is running; Ctrl-C stops it. The web console is at http://localhost:8088.
Try these in other terminals:

  mosquitto_sub -h 127.0.0.2 -q 1 -c -i demo -t 'factory/#'
  mosquitto_pub -h 127.0.0.3 -q 1 -t factory/line1/temp -m 21.5

Watch a failover. Kill the leader (node1 at first), publish again, and bring the node back:

  $bin/robust-ctl --url http://127.0.0.2:8088 cluster status --watch=500ms
  kill -9 \$(cat $directory/node1.pid)
  scripts/cluster.sh node 1

docs/guides/deploy/cluster.md and shards.md continue from there.

TEXT
wait
