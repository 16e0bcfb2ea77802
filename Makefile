# The commands of this repository. `make help` lists them.
CARGO ?= cargo
TARGET := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET)/release
CHAOS ?= --seconds 3600
PROGRAMS := -p metadata-raft -p storage-daemon -p nbd-client -p csi-driver -p ashlar-cli -p ashlar-bench
CLUSTER = $(TARGET)/debug/ashlar-kubernetes --tools "$$(.ci/install-go-tools.sh --directory)" --directory $(TARGET)/kubernetes

.DEFAULT_GOAL := help
.PHONY: help build demo check test sim fuzz chaos kubernetes conformance kubernetes-setup bench bench-quick bench-csi images fmt clean-dev

help: ## Lists the commands
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 14

build: ## Builds all programs (release), into target/release
	$(CARGO) build --release --locked $(PROGRAMS)

demo: build ## A replicated volume under fio while a daemon and the metadata leader are killed
	@.ci/install-tools.sh demo
	@$(BIN)/ashlar-bench demo --directory $(TARGET)/ashlar-demo

check: ## Formatting and lints, without running anything
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --locked -- -D warnings
	$(CARGO) fmt --manifest-path tests/fuzz/Cargo.toml --check
	CARGO_TARGET_DIR=$(TARGET) $(CARGO) clippy --manifest-path tests/fuzz/Cargo.toml --locked -- -D warnings

test: ## Everything that is tested: format, lints, unit, simulation, end to end
	@.ci/test.sh

sim: ## Simulated clusters for a night (HOURS, 8 by default); failing ones are made smaller and told
	$(CARGO) run --release --locked -p ashlar-tests --bin ashlar-sim -- --hours $(or $(HOURS),8) --shrink

fuzz: ## Each fuzz target for 10 minutes (SECONDS_EACH), or those of TARGETS; what is found stays in target/fuzz/found
	@SECONDS_EACH=$${SECONDS_EACH:-600} FUZZ_FOUND=$${FUZZ_FOUND:-$(abspath $(TARGET))/fuzz/found} .ci/fuzz.sh run $(TARGETS)

chaos: ## An hour of faults on a real cluster; other options with CHAOS="--seconds 600 --seed 7"; needs root
	@.ci/install-tools.sh
	$(CARGO) build --workspace --bins --locked
	@$(TARGET)/debug/ashlar-chaos $(CHAOS)

kubernetes: kubernetes-setup ## The chart on a real Kubernetes, with power cuts; only some with SCENARIOS=pod-failover; needs root
	@$(CLUSTER) test $(SCENARIOS)

conformance: kubernetes-setup ## Upstream's External.Storage suite on that cluster; only some with FOCUS=REGEX; needs root
	@$(CLUSTER) conformance --focus '$(FOCUS)'

kubernetes-setup: build
	$(CARGO) build --locked -p ashlar-kubernetes
	@.ci/kubernetes.sh $(BIN) >/dev/null

bench: build ## Speed, CPU and memory against the raw disk and qemu-nbd, CSI, healing, shared volumes; results in bench/out
	@.ci/install-tools.sh demo
	@$(BIN)/ashlar-bench run

bench-quick: build ## The same, smaller and shorter, with numbers that say little
	@.ci/install-tools.sh demo
	@$(BIN)/ashlar-bench run --quick

bench-csi: build ## Only the load on the CSI driver: 1,000 volumes made, published and deleted
	@$(BIN)/ashlar-bench csi

images: ## Both container images as OCI archives, without a container engine; into target/images/out
	@.ci/images.sh compile

fmt: ## Formats the code
	$(CARGO) fmt --all

clean-dev: ## Stops and deletes the development cluster in .ashlar-dev
	@$(BIN)/ashlar dev down --purge
