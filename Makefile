# Every target installs what it needs and is missing; a second run finds it there.

CACHE := $(or $(ROBUSTMQ_CACHE),$(HOME)/.cache/robustmq)
export ROBUSTMQ_CACHE := $(CACHE)
export CARGO_TARGET_DIR ?= $(CACHE)/target
export PATH := $(HOME)/.cargo/bin:$(PATH)

SERVER := $(CARGO_TARGET_DIR)/release/robust-server
PYTEST := $(CACHE)/venv/bin/pytest
FUZZ_SECONDS ?= 60
RUN_ARGS ?= start
PYTEST_ARGS ?=
PROTOCOLS := mqtt mqtt_clients nats kafka amqp amqp_queues across

.PHONY: help run test build fmt lint unit interop users kills site packages edge rehearsal fuzz bench toolchain clients

help: ## what can be made
	@grep -hE '^[a-z]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z]+):[^#]*## /\1\t/' | expand -t 12

run: build ## build and start the server (RUN_ARGS="start --config my.toml")
	@scripts/install-clients.sh try
	@exec $(SERVER) $(RUN_ARGS)

test: lint unit fuzz interop users kills site packages edge ## everything that CI runs

build: toolchain ## the release binaries
	. scripts/release-flags.sh && cargo build --release --locked -p server -p cli
	@echo "built $(SERVER)"

fmt: toolchain ## format all sources
	cargo fmt --all

lint: toolchain ## formatting, tidy, clippy, documentation
	cargo fmt --all --check
	cargo xtask ci-static
	cargo metadata -q --locked --format-version 1 --manifest-path fuzz/Cargo.toml >/dev/null
	cargo clippy -q --workspace --all-targets --locked -- -D warnings
	cargo clippy -q -p server --no-default-features --features mqtt,nats,ring --locked -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc -q --workspace --no-deps --locked

unit: toolchain ## tests of all crates
	cargo test -q --workspace --locked

interop: build clients ## tests that drive the binary with real clients (PYTEST_ARGS="-k mqtt")
	ROBUST_SERVER_BIN=$(SERVER) $(PYTEST) tests/interop $(PYTEST_ARGS)

users: build clients ## the tests of the protocols again, with clients that are logged in
	INTEROP_LOGIN=1 ROBUST_SERVER_BIN=$(SERVER) $(PYTEST) $(addprefix tests/interop/test_,$(PROTOCOLS:=.py)) $(PYTEST_ARGS)

kills: build clients ## kill -9 under load, KILL_ROUNDS (20) of each kind, and what was promised is judged
	ROBUST_SERVER_BIN=$(SERVER) $(PYTEST) tests/kills

site: build clients ## build the documentation site into target/book and run all that its pages show
	$(CACHE)/book/bin/mdbook build docs
	ROBUST_SERVER_BIN=$(SERVER) $(PYTEST) tests/site

packages: build clients ## licences, sources and list of dependencies, Debian package, chart, install script
	scripts/release.sh --check
	scripts/install-packers.sh deny helm
	$(CACHE)/bin/cargo-deny --locked check --hide-inclusion-graph bans licenses sources
	scripts/sbom.sh $(CARGO_TARGET_DIR)/sbom
	scripts/test-deb.sh
	ROBUST_SERVER_BIN=$(SERVER) $(PYTEST) tests/packages/test_chart.py tests/packages/test_install.py \
		tests/packages/test_profile.py

edge: toolchain clients ## build for small devices (MACHINE=aarch64), measure it, pass a message on
	ROBUST_EDGE_BIN=$$(scripts/edge.sh $(MACHINE)) $(PYTEST) -s tests/packages/test_edge.py

rehearsal: clients ## before a release: one for both machines, and all that the pages build and install
	scripts/release.sh --snapshot
	scripts/test-release.sh
	$(PYTEST) tests/release/test_building.py

fuzz: toolchain ## every fuzz target for FUZZ_SECONDS (60)
	scripts/fuzz.sh $(FUZZ_SECONDS)

bench: build ## compare with other servers (installs them)
	bench/compare

toolchain:
	@scripts/install-toolchain.sh

clients:
	@scripts/install-clients.sh
