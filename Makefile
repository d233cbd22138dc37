# Every target installs the tools that it needs. Downloads and build output go to ROBUSTMQ_CACHE.

CACHE := $(or $(ROBUSTMQ_CACHE),$(HOME)/.cache/robustmq)
export ROBUSTMQ_CACHE := $(CACHE)
export CARGO_TARGET_DIR ?= $(CACHE)/target
# Without its own SHELL, make 3.81 of macOS looks for simple commands in the original PATH.
SHELL := /bin/bash
export PATH := $(HOME)/.cargo/bin:$(PATH)

PROGRAMS := robust-server robust-ctl robust-bench
PYTEST := $(CACHE)/venv/bin/pytest
# `cargo test` builds these binaries together with the unit tests.
WITH_TEST_BUILD := ROBUST_SERVER_BIN=$(CARGO_TARGET_DIR)/debug/robust-server
# The test build then encodes and decodes all traffic between the sessions and the broker (ADR 45).
WITH_ROUND_TRIPS := ROBUST_TEST_ROUND_TRIP=1
WITH_RELEASE_BUILD := ROBUST_SERVER_BIN=$(CARGO_TARGET_DIR)/release/robust-server
# Release builds share their compiled dependencies only if they use the same flags.
WITH_RELEASE_FLAGS := . scripts/release-flags.sh &&
WITH_ROCKSDB := INTEROP_ENGINE=rocksdb $(if $(ROCKSDB_LIB_DIR),LD_LIBRARY_PATH=$(ROCKSDB_LIB_DIR))
# With `--workspace`, the crates that do not use RocksDB have the same features as in `make test`, whose build is reused.
ROCKSDB_BUILD := -q --locked --workspace --features server/rocksdb
# tests/pytest.ini describes the markers. $(call marked,SUITE,MARKER,CONDITION) selects the tests that have the marker, or one
# of A|B, and meet the condition. It names their files, because each worker would need seconds to import all others.
marked = $(or $(sort $(shell grep -rlwE --include='test_*.py' 'mark\.($2)' tests/$1)),$(error no test has the marker $2)) \
	-m "($(subst |, or ,$2)) and $3"
EVERYDAY := not performance and not jvm and not differential and not databases
EVERYDAY_CLUSTER := not slow and not performance

RUN_ARGS ?= start
PYTEST_ARGS ?=
PLAYWRIGHT_ARGS ?=
# Most interoperability tests wait for clients or timers, so there are more workers than cores.
PYTEST_WORKERS ?= 4
PARALLEL = -n $(PYTEST_WORKERS) --dist loadfile
PARALLEL_CLUSTERS := -n 3 --dist loadfile
CLUSTER_MARKER := on_cluster
BENCH_ARGS ?=
FUZZ_SECONDS ?= 60
SEEDS ?= 0..1000
FAULTS ?= 20
POWER_ROUNDS ?= 25
SOAK_NODES ?= 1
SOAK_MINUTES ?= 60
# While this file exists, both builds include the local embedding model.
LOCAL_EMBEDDINGS := bin/.local-embeddings
BUILD_PROGRAMS := --locked -p server -p cli $$(test ! -e $(LOCAL_EMBEDDINGS) || echo --features server/local-embeddings)

TEST_STEPS := test-build static-checks unit interop-core crash-core cluster-core
CI_STEPS := lint interop-rest interop-one-worker console-test crash-rest cluster-rest
# The slow groups do not depend on each other, so the nightly workflow runs each in its own job.
FULL_GROUPS := clients clusters performance compatibility resilience features packages
STEPS_clients := lint-full upgrade-test portable interop-auth interop-jvm interop-databases iceberg
STEPS_clusters := interop-cluster interop-shards interop-zones interop-bucket simulate
STEPS_performance := build interop-release console-fleet bench-instructions bench-workers bench-short
STEPS_compatibility := nats-differential natsgo kgo kafka-java serializers rabbitmq
STEPS_resilience := crash-test power-test cluster-test soak-short
STEPS_features := rocksdb embeddings fuzz
STEPS_packages := site packages kubernetes edge macos
FULL_STEPS := $(foreach group,$(FULL_GROUPS),$(STEPS_$(group)))
FULL_TARGETS := $(FULL_GROUPS:%=test-full-%)

.PHONY: help run cluster local-embeddings test test-ci test-full fmt advisories release release-check soak soak-volume bench console screenshots pictures
.PHONY: quick-build toolchain python-clients clients interop $(TEST_STEPS) $(CI_STEPS) $(FULL_STEPS) $(FULL_TARGETS) list-full-groups

# The description of a target begins with one of these groups.
HELP_GROUPS := everyday builds checks clients compatibility resilience benchmarks documentation releases

help: ## documentation: list the targets
	@for group in $(HELP_GROUPS); do \
		printf '\n%s:\n' "$$group"; \
		sed -nE "s/^([a-z-]+):[^#]*## $$group: /  \1\t/p" $(MAKEFILE_LIST) | expand -t 22; \
	done

run: quick-build ## everyday: make the quick build and start the server (RUN_ARGS="start --config my.toml")
	@scripts/install-clients.sh try
	@printf '%s\n' '' 'Starting the server; Ctrl-C stops it. The web console is at http://localhost:8088.' \
		'Try these in another terminal:' '' \
		'  bin/robust-ctl status' \
		'  mosquitto_pub -q 1 -t factory/line1/temp -m 21.5' \
		"  bin/robust-ctl tail 'factory/#'" \
		'  .venv/bin/python scripts/listen.py factory.line1.temp   # the other four protocols' \
		'  bin/robust-server dev --demo   # a second, throwaway server with sample data' \
		'' 'docs/start.md continues from there.' ''
	@exec bin/robust-server $(RUN_ARGS)

cluster: quick-build ## everyday: make the quick build and start three nodes with three data shards on 127.0.0.1 to 127.0.0.3, in data/cluster
	@exec scripts/cluster.sh

quick-build: toolchain console ## builds: build the programs into ./bin, and optimize only the message path
	@test -x $(CARGO_TARGET_DIR)/debug/robust-server || \
		echo 'The first build compiles about 500 crates, in about 12 minutes on two cores. Later builds compile only what changed.'
	cargo build --config .cargo/quick.toml $(BUILD_PROGRAMS)
	@mkdir -p bin && install $(addprefix $(CARGO_TARGET_DIR)/debug/,$(PROGRAMS)) bin

build: toolchain console ## everyday: build fully optimized programs into ./bin, for production and benchmarks
	$(WITH_RELEASE_FLAGS) cargo build --release $(BUILD_PROGRAMS)
	@mkdir -p bin && install $(addprefix $(CARGO_TARGET_DIR)/release/,$(PROGRAMS)) bin
	@echo "built $(addprefix bin/,$(PROGRAMS))"

local-embeddings: ## builds: add the local model for the semantic discovery of agents to this and all later builds
	@mkdir -p bin && touch $(LOCAL_EMBEDDINGS)
	@$(MAKE) --no-print-directory quick-build
	@printf '%s\n' 'Turn the model on with agents.embeddings = "local", or start the server with:' '' \
		'  ROBUST_SERVER_AGENTS_EMBEDDINGS=local make run' '' \
		'Later builds keep the model until you delete $(LOCAL_EMBEDDINGS).'

console: ## builds: build the web console into console/dist, if its sources changed
	@scripts/console.sh build

test: ## everyday: a contributor's run: formatting, Rust tests, all five protocols, agents, edge sync, a connector, a crash and a cluster
	@scripts/timed-steps.sh $(TEST_STEPS)

test-ci: ## checks: `make test`, the linters, the browser and all other clients (installs Java, Go and servers)
	@scripts/timed-steps.sh $(TEST_STEPS) $(CI_STEPS)

test-full: ## checks: `make test-ci` and the slow groups: release build, documentation, fuzzing, packages
	@scripts/timed-steps.sh $(TEST_STEPS) $(CI_STEPS) $(FULL_STEPS)

$(FULL_TARGETS): test-full-%:
	@scripts/timed-steps.sh $(STEPS_$*)

list-full-groups: ## checks: print the targets that each run a part of the slow groups
	@echo $(FULL_TARGETS)

fmt: toolchain python-clients ## everyday: format the Rust, Python and TypeScript sources
	cargo fmt --all
	$(CACHE)/venv/bin/ruff format -q
	scripts/console.sh run format
	test ! -d sdk/typescript/node_modules || npm run --silent --prefix sdk/typescript format

test-build: toolchain console
	cargo test -q --workspace --locked --no-run

static-checks: toolchain python-clients ## checks: formatting, layers and wording
	cargo fmt --all --check
	cargo xtask ci-static
	scripts/wording.py
	scripts/shared-dependencies.sh
	$(CACHE)/venv/bin/ruff format -q --check
	$(CACHE)/venv/bin/ruff check -q

lint: toolchain clients ## checks: clippy for the standard and the edge build, and the Python, TypeScript and shell linters
	cargo metadata -q --locked --format-version 1 --manifest-path fuzz/Cargo.toml >/dev/null
	cargo clippy -q --workspace --all-targets --locked -- -D warnings
	cargo clippy -q -p server --no-default-features --features edge --locked -- -D warnings
	$(CACHE)/venv/bin/mypy --strict --no-error-summary --cache-dir $(CACHE)/mypy sdk/python/src docs/examples/agent-sdk
	scripts/console.sh run lint
	npm run --silent --prefix sdk/typescript lint
	shellcheck -x .ci/run examples/*/run examples/support/run.sh scripts/*.sh tests/interop/*.sh packaging/deb/post*

lint-full: toolchain ## checks: rustdoc
	RUSTDOCFLAGS="-D warnings" cargo doc -q --workspace --no-deps --locked

unit: toolchain ## checks: the tests of all crates
	scripts/rust-tests.py
	cargo test -q --workspace --locked --no-fail-fast --doc

interop: test-build clients ## clients: test the server with real clients (PYTEST_ARGS="-k mqtt")
	$(WITH_ROUND_TRIPS) $(WITH_TEST_BUILD) $(PYTEST) tests/interop $(PARALLEL) -m "$(EVERYDAY)" $(PYTEST_ARGS)

interop-core: test-build python-clients ## clients: the main tests of protocols and services, with Python clients only
	$(WITH_ROUND_TRIPS) $(WITH_TEST_BUILD) $(PYTEST) $(call marked,interop,core,$(EVERYDAY) and not other_programs) \
		$(PARALLEL) $(PYTEST_ARGS)

interop-rest: test-build clients
	$(WITH_ROUND_TRIPS) $(WITH_TEST_BUILD) $(PYTEST) tests/interop $(PARALLEL) -m "$(EVERYDAY) and (not core or other_programs)"

interop-one-worker: test-build clients ## clients: the main protocol tests on a server with one I/O worker instead of four
	INTEROP_WORKERS=1 $(WITH_TEST_BUILD) $(PYTEST) $(call marked,interop,one_worker,not performance and not jvm) \
		$(PARALLEL) $(PYTEST_ARGS)

interop-auth: test-build clients ## clients: the protocol tests with authenticated clients
	INTEROP_LOGIN=1 $(WITH_TEST_BUILD) $(PYTEST) $(call marked,interop,with_login,not performance) $(PARALLEL) $(PYTEST_ARGS)

interop-jvm: test-build clients ## clients: Kafka's tools, Streams, Connect, MirrorMaker, Flink and Spark, connectors to Kafka, and RocketMQ's Java clients
	$(WITH_TEST_BUILD) $(PYTEST) tests/interop -m jvm $(PYTEST_ARGS)

interop-databases: test-build clients ## clients: the sinks for ClickHouse, InfluxDB and S3, the faults of all rules, and the telemetry example
	@scripts/install-peers.sh databases seaweedfs iceberg
	$(WITH_TEST_BUILD) $(PYTEST) tests/interop -m databases $(PYTEST_ARGS)

iceberg: test-build clients ## clients: the Iceberg sink with Apache's test catalog, read by PyIceberg, DuckDB and Spark
	@scripts/install-peers.sh seaweedfs iceberg iceberg-spark
	ICEBERG_SEEDS=200 cargo test -q --locked --workspace --lib each_record_arrives_once_through_random_faults
	$(WITH_TEST_BUILD) $(PYTEST) tests/iceberg $(PYTEST_ARGS)

interop-cluster: test-build clients ## clients: the protocol tests on three nodes, with clients on different nodes and DATA_SHARDS (1) data shards
	INTEROP_CLUSTER=1 INTEROP_DATA_SHARDS=$(DATA_SHARDS) $(WITH_TEST_BUILD) $(PYTEST) \
		$(call marked,interop,$(CLUSTER_MARKER),not performance and not jvm) $(PARALLEL) $(PYTEST_ARGS)

interop-shards: ## clients: the same with three data shards, and more tests of streams
	$(MAKE) interop-cluster DATA_SHARDS=3 CLUSTER_MARKER="on_cluster|on_shards"

interop-zones: ## clients: the deny matrix and Kafka's transactions on three zones, with readers that use a follower
	INTEROP_ZONES=1 $(MAKE) interop-cluster DATA_SHARDS=1 CLUSTER_MARKER=on_zones

interop-bucket: test-build clients ## clients: the main protocol tests with every stream as a bucket stream; fails if a file stages less than half of its bytes
	INTEROP_BUCKET=1 $(WITH_TEST_BUILD) $(PYTEST) $(call marked,interop,on_bucket,$(EVERYDAY)) $(PYTEST_ARGS)

interop-release: build clients ## clients: the tests that measure time or memory, one at a time
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/interop -m performance $(PYTEST_ARGS)

nats-differential: test-build clients ## compatibility: compare stream limits with nats-server, for NATS_SEEDS (50) seeds from NATS_FIRST_SEED (0)
	$(WITH_TEST_BUILD) $(PYTEST) tests/interop -m differential $(PYTEST_ARGS)

natsgo: build ## compatibility: run the test suites of nats.go and the nats CLI (PYTEST_ARGS="-k jetstream", or "--nodes 3" for clusters)
	@scripts/install-clients.sh natsgo
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/natsgo -n $(PYTEST_WORKERS) $(PYTEST_ARGS)

kgo: build ## compatibility: run the test suite of franz-go (PYTEST_ARGS="-k Share")
	@scripts/install-clients.sh kgo
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/kgo -n $(PYTEST_WORKERS) $(PYTEST_ARGS)

kafka-java: test-build clients ## compatibility: run the integration tests of Kafka's Java clients (PYTEST_ARGS="-k Share")
	@scripts/install-peers.sh kafka-tests
	$(WITH_TEST_BUILD) $(PYTEST) tests/kafka-java $(PYTEST_ARGS)

serializers: test-build clients ## compatibility: exchange records between Confluent's Python, Go and JavaScript serializers
	@scripts/install-peers.sh serializers
	$(WITH_TEST_BUILD) $(PYTEST) tests/serializers $(PYTEST_ARGS)

rabbitmq: test-build clients ## compatibility: compare with RabbitMQ, and run the suites of Go clients and of JORAM, and Spring AMQP and JMS applications
	@scripts/install-peers.sh rabbitmq amqp091-go spring-amqp amqp10-go-suite artemis jms-applications joram go-amqp
	$(WITH_TEST_BUILD) $(PYTEST) tests/rabbitmq $(PYTEST_ARGS)

console-test: test-build clients ## checks: test the console in Chromium (PLAYWRIGHT_ARGS="-g login")
	$(WITH_TEST_BUILD) scripts/console.sh browser test -- $(PLAYWRIGHT_ARGS)

console-fleet: build clients ## checks: find the troubled devices among 100,000 in the console
	CONSOLE_FLEET=100000 $(WITH_RELEASE_BUILD) scripts/console.sh browser test -- -g devices.spec.ts

screenshots: test-build clients ## documentation: save every page of the console, with sample data, in console/screenshots
	$(WITH_TEST_BUILD) scripts/console.sh browser screenshots -- $(PLAYWRIGHT_ARGS)

crash-core: test-build python-clients
	$(WITH_TEST_BUILD) $(PYTEST) tests/crash/test_crash.py --rounds 5

portable: test-build python-clients ## resilience: the cross-protocol and crash tests with the system calls for macOS
	ROBUST_TEST_PORTABLE=1 $(WITH_TEST_BUILD) $(PYTEST) tests/interop/protocols/test_cross_protocol.py -m "$(EVERYDAY) and not other_programs"
	ROBUST_TEST_PORTABLE=1 $(WITH_TEST_BUILD) $(PYTEST) tests/crash/test_crash.py --rounds 5

crash-rest: test-build clients
	$(WITH_TEST_BUILD) $(PYTEST) tests/crash --ignore tests/crash/test_crash.py --rounds 5 --fork-steps 2

crash-test: build clients ## resilience: kill -9 under load, KILL_ROUNDS (20) times per workload
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/crash

power-test: build clients ## resilience: POWER_ROUNDS (25) power failures of ext4 on one node, and as many on a cluster (needs root)
	$(WITH_RELEASE_FLAGS) cargo build -q --release --locked -p history
	POWER_ROUNDS=$(POWER_ROUNDS) $(WITH_RELEASE_BUILD) unshare --mount $(PYTEST) -s tests/power $(PYTEST_ARGS)

rocksdb: toolchain console clients ## resilience: test the RocksDB engine (ROCKSDB_LIB_DIR links an installed library)
	scripts/install-packers.sh clang
	cargo clippy $(ROCKSDB_BUILD) --all-targets -- -D warnings
	$(WITH_ROCKSDB) cargo test $(ROCKSDB_BUILD) --test conformance
	cargo build $(ROCKSDB_BUILD) --bins --examples
	$(WITH_ROCKSDB) $(WITH_TEST_BUILD) $(PYTEST) tests/interop/protocols/test_cross_protocol.py tests/interop/storage/test_engines.py
	$(WITH_ROCKSDB) $(WITH_TEST_BUILD) $(PYTEST) tests/crash/test_crash.py --rounds 5

cluster-core: test-build python-clients
	$(WITH_TEST_BUILD) $(PYTEST) $(call marked,cluster,core,$(EVERYDAY_CLUSTER)) $(PARALLEL_CLUSTERS)

cluster-rest: test-build clients
	$(WITH_TEST_BUILD) $(PYTEST) tests/cluster $(PARALLEL_CLUSTERS) -m "$(EVERYDAY_CLUSTER) and not core"

upgrade-test: test-build clients ## resilience: open the data directories of the releases, or else those of this build
	$(WITH_TEST_BUILD) $(PYTEST) tests/upgrade $(PYTEST_ARGS)

cluster-test: build clients ## resilience: all tests of clusters, then FAULTS (20) random faults in network namespaces (needs root)
	$(WITH_RELEASE_FLAGS) cargo build -q --release --locked -p history
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/cluster $(PARALLEL_CLUSTERS) -m "not performance" $(PYTEST_ARGS)
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/cluster -m performance
	$(WITH_RELEASE_BUILD) $(CACHE)/venv/bin/python tests/cluster/faults.py --faults $(FAULTS)

soak: build clients ## resilience: look for leaks and lost messages on SOAK_NODES (1, 3, or 5 with moves) nodes for SOAK_MINUTES (60)
	$(WITH_RELEASE_FLAGS) cargo build -q --release --locked -p history
	$(PYTEST) -q tests/soak
	$(WITH_RELEASE_BUILD) $(CACHE)/venv/bin/python tests/soak/soak.py --nodes $(SOAK_NODES) --minutes $(SOAK_MINUTES)

soak-volume: build python-clients ## resilience: turn over full disks and a bucket under faults for SOAK_MINUTES (60), and check every record (needs root)
	@scripts/install-peers.sh seaweedfs
	$(PYTEST) -q tests/soak
	$(WITH_RELEASE_BUILD) unshare --mount $(CACHE)/venv/bin/python tests/soak/volume.py --minutes $(SOAK_MINUTES)

soak-short:
	$(MAKE) soak-volume SOAK_MINUTES=4

simulate: toolchain ## resilience: simulate a cluster under faults for each of the SEEDS (0..1000)
	cargo run -q --profile simulation --locked -p simulation -- $(SEEDS)
	cargo run -q --profile simulation --locked -p simulation -- 0..100 --standby
	cargo run -q --profile simulation --locked -p simulation -- 0..100 --services
	cargo run -q --profile simulation --locked -p simulation -- 0..100 --handovers
	cargo run -q --profile simulation --locked -p simulation -- 0..100 --failovers
	cargo run -q --profile simulation --locked -p simulation -- 0..30 --slow
	cargo run -q --profile simulation --locked -p simulation -- 0..100 --tight
	cargo run -q --profile simulation --locked -p simulation -- 0..120 --transfers

embeddings: toolchain console clients ## checks: semantic discovery with the real model (downloads 90 MB)
	cargo build -q --locked -p server --features local-embeddings
	$(WITH_TEST_BUILD) $(PYTEST) -s tests/embeddings

site: build ## documentation: build the documentation into target/site, test its links and its search, and run its commands
	@scripts/install-clients.sh docs
	@scripts/install-peers.sh integrations seaweedfs iceberg
	npm run --silent --prefix site build
	SITE_DIR=$(CURDIR)/target/site $(WITH_RELEASE_BUILD) $(PYTEST) tests/site $(PYTEST_ARGS)

pictures: build clients ## documentation: regenerate the diagrams and screenshots in docs/images
	$(WITH_RELEASE_BUILD) scripts/pictures.sh

packages: build clients ## releases: licenses, notices, bills of materials, sizes, Debian package, wheel, npm package, image, Helm chart, install script and workflows (needs root)
	scripts/release.sh --check
	scripts/install-packers.sh deny helm actionlint static
	$(CACHE)/bin/actionlint
	$(CACHE)/bin/cargo-deny --locked check --hide-inclusion-graph bans licenses sources
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/packages/test_notices.py tests/packages/test_size.py
	scripts/test-deb.sh
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/packages/test_chart.py tests/packages/test_install.py tests/packages/test_image.py
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/packages/test_developer_packages.py

kubernetes: build clients ## releases: install, grow, roll, shrink, back up and restore the chart on Kubernetes (needs root)
	$(WITH_RELEASE_FLAGS) cargo build -q --release --locked -p history
	$(WITH_RELEASE_BUILD) scripts/kubernetes.sh $(PYTEST) -s tests/kubernetes $(PYTEST_ARGS)

edge: build clients ## releases: build, measure and test the edge binary (MACHINE=aarch64)
	ROBUST_EDGE_BIN=$$(scripts/edge.sh $(MACHINE)) $(WITH_RELEASE_BUILD) $(PYTEST) -s tests/packages/test_edge.py

macos: toolchain console ## releases: compile and link the programs for macOS with Zig
	scripts/macos.sh

fuzz: toolchain ## checks: run every fuzz target for FUZZ_SECONDS (60)
	scripts/fuzz.sh $(FUZZ_SECONDS)

advisories: toolchain ## releases: check the dependencies against a local clone of the RustSec database (ADVISORY_DB)
	@scripts/advisories.sh

release: ## releases: build the packages and images of a release (needs ROBUSTMQ_RELEASE_URL)
	scripts/release.sh

release-check: advisories clients ## releases: before a release: check the advisories, build all packages and install them as documented
	scripts/release.sh --snapshot
	scripts/test-release.sh
	$(PYTEST) tests/release/test_pgo.py tests/release/test_building.py

bench: ## benchmarks: compare with other brokers in about an hour (installs them, and needs root; BENCH_ARGS=--help)
	bench/compare.py $(BENCH_ARGS)
	$(if $(BENCH_ARGS),,bench/latency.py)
	$(if $(BENCH_ARGS),,$(MAKE) bench-volume BENCH_ARGS="--kafka --publish")
	$(if $(BENCH_ARGS),,$(MAKE) bench-catch-up BENCH_ARGS="--only returning,empty,tier --publish")

bench-instructions: build python-clients ## benchmarks: fail if the instructions per message have risen by more than 5 % (installs Valgrind; BENCH_ARGS=--help)
	$(CACHE)/venv/bin/python bench/instructions.py $(CARGO_TARGET_DIR)/release/robust-server --check $(BENCH_ARGS)

bench-short: build clients ## benchmarks: run each benchmark without a target of its own with a small load (needs root; PYTEST_ARGS="-k fleet")
	$(WITH_RELEASE_BUILD) $(PYTEST) tests/benchmarks $(PYTEST_ARGS)

bench-workers: build clients ## benchmarks: compare the CPU time per message with 1, 4 and 16 I/O workers (BENCH_ARGS=--help)
	$(CACHE)/venv/bin/python bench/resources/workers.py $(CARGO_TARGET_DIR)/release/robust-server $(BENCH_ARGS)

bench-serial: build python-clients ## benchmarks: measure the work per message that only one thread can do (BENCH_ARGS=--help)
	$(CACHE)/venv/bin/python bench/resources/serial.py $(CARGO_TARGET_DIR)/release/robust-server $(BENCH_ARGS)

bench-catch-up: build python-clients ## benchmarks: measure the bytes and the time that a replica needs to catch up (needs root; BENCH_ARGS=--help)
	unshare --mount $(CACHE)/venv/bin/python bench/cluster/catch_up.py --server $(CARGO_TARGET_DIR)/release/robust-server $(BENCH_ARGS)

bench-zones: build clients ## benchmarks: count the bytes that cross zones, and the requests to the object store (BENCH_ARGS=--help)
	$(CACHE)/venv/bin/python bench/cluster/zones.py --server $(CARGO_TARGET_DIR)/release/robust-server $(BENCH_ARGS)

bench-bucket: build clients ## benchmarks: measure the cost, the delay and the availability of bucket streams (BENCH_ARGS=--help)
	$(CACHE)/venv/bin/python bench/cluster/bucket.py --server $(CARGO_TARGET_DIR)/release/robust-server --check $(BENCH_ARGS)

bench-volume: build clients ## benchmarks: count the bytes that gigabytes of records write to the disk, with the background work (BENCH_ARGS=--help)
	$(CACHE)/venv/bin/python bench/storage/volume.py $(BENCH_ARGS)

toolchain:
	@scripts/install-toolchain.sh

python-clients:
	@scripts/install-clients.sh python

clients:
	@scripts/install-clients.sh
