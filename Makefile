# The one menu. `make demo` and `make test` do all the set-up they need.
SHELL := /bin/bash
.ONESHELL:
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

CARGO ?= cargo

.PHONY: help setup demo check test bench ci lint image plugin dist compose sim ipam soak engines

help: ## this list
	@grep -E '^[a-z]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z]+):.*## /  make \1\t/' | expand -t 16

setup: ## install what builds and tests need (Debian or Ubuntu, as root)
	@scripts/setup

demo: setup ## three agents on three simulated hosts: see packets cross
	@scripts/progress "building weft" $(CARGO) build --profile demo --locked --package weft-agent --bin weft
	@$$($(CARGO) metadata --format-version 1 --no-deps | python3 -c 'import json,sys; print(json.load(sys.stdin)["target_directory"])')/demo/weft lab run

image: ## the agent as an image of the Docker Engine, weft:latest
	@scripts/setup image
	@scripts/image

plugin: ## the managed plugin for `docker plugin create`, in target/plugin
	@scripts/setup image
	@scripts/plugin

dist: ## what people install, for x86-64 and arm64: packages, tarball, image, plugin, in target/dist
	@scripts/setup dist
	@scripts/dist --fresh --arch amd64
	@scripts/dist --arch arm64

compose: ## three nodes in containers: four scenarios, and their outcome (ARGS=--json)
	@scripts/setup image
	@compose/run $(ARGS)

check: ## format, unit tests and simulators; needs no root and no packages
	@scripts/check

test: ## those, plus real agents in namespaces and CNI; needs root
	@scripts/setup test
	@scripts/test

lint: ## format, clippy, docs, shellcheck, eBPF objects
	@scripts/lint

SEEDS ?= 0..10000
sim: ## sweep the simulator of the whole cluster: SEEDS=0..10000, ARGS=--json (docs/contributing/testing.md)
	@$(CARGO) run --release --locked --quiet -p weft-sim --bin sim -- --seeds $(SEEDS) $(ARGS)

SCHEDULES ?= 100000
ipam: ## sweep the schedules of address allocation: SCHEDULES=100000 (docs/contributing/testing.md)
	@WEFT_IPAM_SCHEDULES=$(SCHEDULES) $(CARGO) test --release --locked -p weft-ipam --lib -- --nocapture no_schedule_binds_twice | tail -4

MINUTES ?= 60
soak: setup ## real agents through changes and faults, and what they hold: MINUTES=60, ARGS=--json
	@scripts/progress "building weft and the soak (release)" $(CARGO) build --release --locked --bin weft --bin soak
	@$$($(CARGO) metadata --format-version 1 --no-deps | python3 -c 'import json,sys; print(json.load(sys.stdin)["target_directory"])')/release/soak --minutes $(MINUTES) $(ARGS)

ENGINES ?= 26 28
engines: setup ## all tests with engines, against others than the machine's: ENGINES="26 28"
	@scripts/setup engine
	scripts/engines $(ENGINES)
	$(CARGO) build --locked --workspace --bins --test docker
	WEFT_PROFILE=dev scripts/plugin
	for engine in $(ENGINES); do
	  WEFT_TEST_ENGINE=$$engine $(CARGO) test --locked --workspace --test docker
	done

bench: setup ## measure, and print ratios
	@scripts/bench

ci: ## lint, `make test`, API check, engines, packages, browser and guests
	@scripts/setup engine
	@$(MAKE) --no-print-directory lint
	# Tests with real agents mostly wait, so tools are built meanwhile.
	@CARGO_TERM_QUIET=true nice -n 19 scripts/ci prepare &
	@trap wait EXIT
	@$(MAKE) --no-print-directory test
	@wait $$!
	@scripts/ci
