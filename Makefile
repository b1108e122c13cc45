# Run `make` to list the targets. `make demo` and `make test` install their own dependencies.
SHELL := /bin/bash
.ONESHELL:
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

CARGO ?= cargo

.PHONY: help setup demo check test bench ci lint image plugin dist compose sim sim-engine ipam soak engines

help: ## list the targets
	@grep -E '^[a-z]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z]+):.*## /  make \1\t/' | expand -t 16

setup: ## install the build and test dependencies (Debian or Ubuntu, as root)
	@scripts/setup

demo: setup ## run three agents on three simulated hosts and send traffic between them
	@scripts/progress "building weft" $(CARGO) build --config .cargo/program.toml --profile demo --locked --package weft-agent --bin weft
	@$$($(CARGO) metadata --format-version 1 --no-deps | python3 -c 'import json,sys; print(json.load(sys.stdin)["target_directory"])')/demo/weft lab run

image: ## build the agent's Docker image, weft:latest
	@scripts/setup image
	@scripts/image

plugin: ## build the managed plugin for `docker plugin create`, in target/plugin
	@scripts/setup image
	@scripts/plugin

dist: ## build the packages, tarball, image and plugin for x86-64 and arm64, in target/dist
	@scripts/setup dist
	@scripts/dist --fresh --arch amd64
	@scripts/dist --arch arm64

compose: ## run four test scenarios on three nodes in containers (ARGS=--json)
	@scripts/setup image
	@compose/run $(ARGS)

check: ## run the format check, unit tests and simulators; needs no root and no packages
	@scripts/check

test: setup ## run the same, plus tests with real agents in namespaces and CNI; needs root
	@scripts/test

lint: ## check formatting, clippy, docs, shell scripts and eBPF objects
	@scripts/lint

SEEDS ?= 0..10000
sim: ## run the cluster simulator over a range of seeds: SEEDS=0..10000, ARGS=--json (docs/contributing/testing.md)
	@$(CARGO) run --profile simulator --locked --quiet -p weft-sim --bin sim -- --seeds $(SEEDS) $(ARGS)

sim-engine: ## run the Docker Engine simulator over a range of seeds: SEEDS=0..10000 (docs/contributing/testing.md)
	@WEFT_SEEDS=$(SEEDS) $(CARGO) test --profile simulator --locked -p weft-agent-docker --test engine_simulation

SCHEDULES ?= 100000
ipam: ## simulate address allocation with random schedules: SCHEDULES=100000 (docs/contributing/testing.md)
	@WEFT_IPAM_SCHEDULES=$(SCHEDULES) $(CARGO) test --profile simulator --locked -p weft-ipam --lib -- --nocapture no_schedule_binds_twice | tail -4

MINUTES ?= 60
soak: setup ## run real agents under churn and faults, and track their resource use: MINUTES=60, ARGS=--json
	@weft=$$(scripts/progress "building weft (release)" scripts/static)
	WEFT_BIN=$$weft $(CARGO) run --profile unwinding --locked -p weft-tests --features tools --bin soak -- --minutes $(MINUTES) $(ARGS)

ENGINES ?= 26 28
engines: ## run the Docker tests against other Docker Engine versions: ENGINES="26 28"
	@.ci/long $(foreach engine,$(ENGINES),engine-$(engine)-{standalone,upgrades,others})

bench: setup ## run the benchmarks and print the comparison
	@scripts/bench

ci: setup ## run `make test`, lint, and the Docker, package, browser and VM tests
	@scripts/ci
