# The commands of this repository. `make help` lists them.
CARGO ?= cargo
TARGET := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET)/release
CHAOS ?= --seconds 3600
ARCHITECTURES ?= amd64 arm64
SHIPPED := -p metadata-raft -p storage-daemon -p nbd-client -p ashlar-cli -p csi-driver -p ashlar-operator
# The selected packages decide the features of all dependencies. Build and release select the same
# ones, so that neither compiles again what the other has.
BUILD = $(CARGO) build --release --locked $(SHIPPED) -p ashlar-bench
CLUSTER = $(TARGET)/debug/ashlar-kubernetes --tools "$$(.ci/install-go-tools.sh --directory)" --programs $(BIN) --directory $(TARGET)/kubernetes
# Ceph is absent on a machine without apt.
CONTENDERS = --baseline $(TARGET)/baseline $$([ ! -d $(TARGET)/ceph ] || echo --ceph $(TARGET)/ceph)
# Named together with test-system, these goals share its build and its pass of the test runner.
MERGED = $(if $(filter test-system,$(MAKECMDGOALS)),$(filter test $(if $(FILTER),,check-api),$(MAKECMDGOALS)))
unless_merged = $(if $(filter $@,$(MERGED)),true,$(1))

.DEFAULT_GOAL := help
.PHONY: help build install uninstall deb release publish test-arm64 demo check check-api audit test test-system test-long docs sim fuzz chaos kubernetes conformance kubernetes-setup bench bench-quick bench-setup bench-counts bench-disks bench-csi bench-backups images fmt clean-dev

help: ## List the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 15

build: ## Build the release binaries into target/release
	$(BUILD)

# It does not build, because root usually has no Rust toolchain.
install: ## Install what `make build` built under PREFIX (default /usr/local), with man pages and systemd units
	@packaging/install.sh $(BIN)

uninstall: ## Remove what `make install` installed
	@packaging/install.sh --uninstall

deb: build ## Build a Debian package in target/deb
	@.ci/install-tools.sh install dpkg-dev binutils python3
	@packaging/deb.sh $(BIN) $(TARGET)/deb

release: ## Build the images, packages, chart and SBOMs of a release in target/dist; needs root
	@changes=$$(git status --porcelain) && [ -z "$$changes" ] || { echo "make release needs a clean git checkout" >&2; exit 1; }
	@set -e; built=; for architecture in $(ARCHITECTURES); do \
		eval "$$(packaging/cross.sh $$architecture)"; \
		$(BUILD) $(addprefix --bin ,metadata-raft storage-daemon nbd-client ashlar kubectl-ashlar csi-driver ashlar-operator); \
		built="$$built $$architecture=$$BINARIES"; \
	done; packaging/release.sh $(TARGET)/dist $$built

publish: ## Push the images and the chart of `make release` to REGISTRY=HOST/PATH
	@packaging/publish.sh $(TARGET)/dist '$(REGISTRY)'

test-arm64: ## Run the arm64 files of `make release` under QEMU, on disks that amd64 wrote; needs root
	@.ci/arm64.sh $(TARGET)/dist

demo: ## Run fio on a replicated volume while killing a daemon and the metadata leader
	@.ci/demo.sh

check: ## Check formatting, lints, types, workflows and the licences of dependencies
	@.ci/lint.sh

check-api: ## Check every library's Rust API against the previous release and the list of public items
	@$(call unless_merged,.ci/check-api.sh)

audit: ## Check the dependencies against the RustSec database; needs the internet
	@.ci/install-dev-tools.sh
	@$(TARGET)/dev-tools/bin/cargo-deny --locked check advisories

test: ## Run unit tests, simulator seeds and each feature's main path; FILTER=text selects tests
	@$(call unless_merged,.ci/test.sh $(FILTER))

test-system: ## Run the other tests of CI: faults, kernels, Kubernetes APIs and packaging; needs root
	@.ci/test.sh --system $(addprefix --with-,$(MERGED)) $(FILTER)

test-long: ## Run every test at full length, with chaos, fuzzing, an upgrade and Kubernetes; needs root
	@.ci/test.sh --long $(FILTER)

docs: ## Regenerate the CLI and Helm values references
	$(CARGO) build --workspace --bins --locked
	@.ci/generate-reference.sh $(TARGET)/debug

sim: ## Run the simulator for HOURS (default 8), and shrink the failures
	$(CARGO) run --release --locked -p ashlar-tests --bin ashlar-sim -- --hours $(or $(HOURS),8) --shrink

fuzz: ## Fuzz each target, or TARGETS, for SECONDS_EACH (default 600)
	@SECONDS_EACH=$${SECONDS_EACH:-600} FUZZ_FOUND=$${FUZZ_FOUND:-$(abspath $(TARGET))/fuzz/found} .ci/fuzz.sh run $(TARGETS)

chaos: ## Inject faults into a real cluster for an hour, or CHAOS="--seconds 600 --seed 7"; needs root
	@.ci/install-tools.sh
	$(CARGO) build --workspace --bins --locked
	@$(TARGET)/debug/ashlar-chaos $(CHAOS)

kubernetes: kubernetes-setup ## Test the chart on a real Kubernetes; SCENARIOS=pod-failover selects; needs root
	@$(CLUSTER) test $(SCENARIOS)

conformance: kubernetes-setup ## Run upstream's External.Storage suite; FOCUS=REGEX selects; needs root
	@$(CLUSTER) conformance --focus '$(FOCUS)'

kubernetes-setup: build
	$(CARGO) build --locked -p ashlar-kubernetes
	@.ci/kubernetes.sh $(BIN) >/dev/null

bench: bench-setup ## Run all benchmarks, against Ceph, qemu-nbd and the previous release, with results in bench/out
	@$(BIN)/ashlar-bench run $(CONTENDERS)
	@for size in 512 4096; do $(BIN)/ashlar-bench compare --quick --rounds 3 --loop-sector-size $$size || exit; done

bench-quick: bench-setup ## Run short benchmarks, whose figures are only rough
	@$(BIN)/ashlar-bench run --quick $(CONTENDERS)

bench-setup: build
	@.ci/install-tools.sh demo
	@.ci/install-ceph.sh $(TARGET)/ceph
	@.ci/build-old-release.sh $(TARGET)/baseline release

bench-counts: build ## Count the instructions per request, against release 0.2.0, and compare four stores with one; needs micromamba
	@.ci/install-tools.sh
	@.ci/install-conda.sh $(TARGET)/valgrind valgrind=3.27
	@.ci/build-old-release.sh $(TARGET)/counts-baseline release 0.2
	@$(BIN)/ashlar-bench counts --baseline $(TARGET)/counts-baseline --valgrind $(TARGET)/valgrind/bin

bench-disks: bench-setup ## Run fio and replay database commits on modelled disks; needs root
	@.ci/install-tools.sh install fuse3
	@$(BIN)/ashlar-bench disks $(CONTENDERS)

bench-csi: build ## Benchmark the CSI driver with 1,000 volumes
	@$(BIN)/ashlar-bench csi

bench-backups: build ## Count what backups to a local S3 server cost; needs micromamba
	@.ci/install-tools.sh demo
	@.ci/install-conda.sh $(TARGET)/seaweedfs seaweedfs=4.18
	@$(BIN)/ashlar-bench backups --weed $(TARGET)/seaweedfs/bin/weed

images: ## Build both container images as OCI archives in target/images/out
	@.ci/images.sh compile

fmt: ## Format the code
	$(CARGO) fmt --all

clean-dev: ## Stop and delete the development cluster in .ashlar-dev
	@$(BIN)/ashlar dev down --purge
