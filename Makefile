# What people and CI run; `make help` lists the targets under the `##@` headings.
# `make verify` only reads; `make fix` writes.

CARGO ?= cargo
PYTHON ?= python3
SEED ?=
TEST_ARGS ?=
TEST_ENV :=
# Long runs take a fresh seed, unless SEED replays one.
RUN_SEED := $(or $(SEED),$(shell date +%s))
RUNNER := --config 'target."cfg(all())".runner=["$(CURDIR)/.ci/test-program"]'
# Not `realpath -m`, which macOS lacks.
BUILD_DIR = $(if $(filter /%,$(firstword $(CARGO_TARGET_DIR))),,$(CURDIR)/)$(or $(CARGO_TARGET_DIR),target)

.PHONY: build help programs programs-pgo dist chart package test test-cpus-1 test-cpus-64 suite verify fix tidy lint advisories semver manifests doc foreign eetcd openapi compare benchmarks regressions sim sim-disk damage robustness elections kubernetes tenants hogs incidents volumes proxies year slow-clusters growth parity fuzz model planted machine aarch64 portable oldest-rust try-packages quick-test nightly soak cluster clean-cluster

##@ Everyday work

build: ## Build kvd and kvctl in target/release (the default)
	$(CARGO) build --release -p kvd -p kvctl

# Three members on loopback until Ctrl-C; their data stays in .cluster/.
cluster: build ## Start three members on loopback
	@KVD_BIN="$(BUILD_DIR)/release/kvd" deploy/local/cluster.sh

clean-cluster: ## Delete their data
	rm -rf .cluster

# The unit tests and a few tests of the programs, unoptimised.
quick-test: ## Run the unit tests and a few tests of the programs
	$(CARGO) quick-test $(TEST_ARGS)

# Rebuilds the programs and runs one suite, or a part of it: make suite SUITE=clients TEST=watch::
# Built together with the suite, the dependencies keep the features that they have in `make test`.
suite: ## Run one suite: SUITE=clients TEST=watch::
	@test -n "$(SUITE)" || { echo "specify a suite from tests/README.md: make suite SUITE=clusters"; exit 1; }
	$(CARGO) build --workspace --bin kvd --bin kvctl --bin kvutl --test $(SUITE)
	KVD_MUST_RUN=1 $(CARGO) test --workspace $(RUNNER) --test $(SUITE) -- $(TEST) $(TEST_ARGS)

# With the tests that need more than Rust, if this machine has it.
test: ## Run all tests whose requirements this machine meets
	$(TEST_ENV) $(CARGO) test --workspace $(RUNNER) --no-fail-fast $(TEST_ARGS)

fix: ## Format, apply clippy's suggestions and regenerate files
	$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	KVD_BLESS=1 $(CARGO) test -q -p kvd-setup --test golden
	benches/render.py
	@if command -v typos >/dev/null; then typos --write-changes; fi

# What `.ci/run` checks first.
verify: tidy lint ## Check formatting, lints, tests and documentation
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings
	$(MAKE) test
	$(MAKE) doc

help: ## List these targets
	@awk -F ':.*## ' '/^##@ / { printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } \
		/^[a-z].*:.*## / { printf "  %-25s %s\n", $$1, $$2 }' Makefile

##@ Checks

# Rules of CONTRIBUTING.md that no other tool knows, unused dependencies, spelling.
tidy: ## Check the layout rules and spelling
	.ci/tidy
	.ci/client-api
	tests/planted/run --check
	benches/render.py --check
	@if command -v typos >/dev/null; then typos; else echo "typos is missing: pip install typos"; fi

# The licences of dependencies, and shell, Python and JavaScript files. Requires micromamba.
lint: ## Check licences and scripts
	.ci/lint

# With --examples the dependencies have the features of clippy's run, so they are not checked again. The other
# programs have the names of their libraries.
doc: ## Build the API documentation
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --no-deps --document-private-items \
		--lib --examples --bin kvctl --bin kvd-bench-compare --bin kvd-bench-micro

# deploy/: requires helm, kubectl or kustomize, and the Python packages of .ci/manifests.txt.
manifests: ## Validate the manifests and the chart
	$(PYTHON) .ci/manifests --self-test
	$(PYTHON) .ci/manifests
	$(PYTHON) .ci/chart

# Known vulnerabilities in dependencies. Requires cargo-deny and access to RustSec's database on GitHub.
advisories: ## Check dependencies for known vulnerabilities
	$(CARGO) deny --workspace --locked check advisories

# Breaking changes in kvd-client since the last release. Requires cargo-semver-checks and the full history.
semver: ## Check kvd-client for breaking changes
	$(CARGO) semver-checks -p kvd-client --release-type patch --baseline-rev "$$(sed -n 's/^commit=//p' .ci/released)"

# Packages the crates as for a registry, and builds a project outside of the repository against kvd-client.
package: ## Package kvd-client, and build a project against it
	.ci/package

##@ Release builds

ifdef TARGET
# Cargo does not look for the linker of another machine: aarch64-linux-gnu-gcc.
export CARGO_TARGET_$(shell echo $(TARGET) | tr a-z- A-Z_)_LINKER ?= $(firstword $(subst -, ,$(TARGET)))-linux-gnu-gcc
endif

# The programs, optimised across crates. Takes some minutes longer than `build`.
programs: ## Build all three programs, optimised across crates
	$(CARGO) build --profile dist $(if $(TARGET),--target $(TARGET)) -p kvd -p kvctl -p kvutl

# The programs as they are published, with profile-guided optimisation. Requires `rustup component add llvm-tools`.
LLVM_PROFDATA ?= $(shell command -v "$$(rustc --print target-libdir)/../bin/llvm-profdata")
programs-pgo: ## Build them with profile-guided optimisation
	CARGO="$(CARGO)" LLVM_PROFDATA="$(LLVM_PROFDATA)" deploy/linux/build-pgo

# An archive, a .deb and, with rpmbuild, an .rpm in dist/; with helm, the Helm chart as well. With
# TARGET=aarch64-unknown-linux-gnu for that machine; then with qemu-user, which runs the programs.
dist: USE_PGO = $(if $(TARGET),,$(LLVM_PROFDATA))
dist: ## Build the archive, the packages and the chart in dist/
	$(if $(USE_PGO),,@echo "building without profile-guided optimisation: see docs/install.md")
	$(MAKE) $(if $(USE_PGO),programs-pgo,programs)
	@if command -v helm >/dev/null; then $(MAKE) chart; else echo "no chart: helm is missing"; fi
	deploy/linux/package --out dist \
		--programs "$(BUILD_DIR)/$(if $(TARGET),$(TARGET)/)dist"

# The Helm chart in dist/. Requires helm.
chart: ## Build the Helm chart in dist/
	deploy/helm/build --out dist

##@ Tests with other programs

# Clients that others wrote, and the quick starts of the manual.
# Requires protoc, etcdctl (Debian: protobuf-compiler, etcd-client), jq, Go, Maven, pip, npm and Chromium.
foreign: ## Run third-party clients and the manual's examples
	$(CARGO) build --workspace --bins --test foreign
	$(CARGO) test --workspace --test foreign -- --ignored --skip eetcd:: $(TEST_ARGS)
	tests/foreign/quickstart "$(BUILD_DIR)/debug/kvd"
	tests/foreign/guides "$(BUILD_DIR)/debug"
	$(if $(shell command -v traefik),tests/foreign/programs "$(BUILD_DIR)/debug",@echo "skipped: docs/programs.md needs traefik")

# The Erlang client eetcd, as RabbitMQ ships it. Requires micromamba.
eetcd: RABBITMQ_VERSION := 4.2.5
eetcd: RABBITMQ = $(BUILD_DIR)/rabbitmq-$(RABBITMQ_VERSION)
eetcd: ## Run the Erlang client eetcd
	test -d "$(RABBITMQ)/lib/rabbitmq" || \
		micromamba create -y -q -p "$(RABBITMQ)" -c conda-forge rabbitmq-server=$(RABBITMQ_VERSION)
	$(CARGO) build --workspace --bin kvd --bin kvctl --bin kvutl --test foreign
	PATH="$(RABBITMQ)/lib/erlang/bin:$$PATH" ERL_LIBS="$(RABBITMQ)/lib/rabbitmq/plugins" \
		$(CARGO) test --workspace --test foreign -- --ignored eetcd:: $(TEST_ARGS)

# The OpenAPI document against a member, with generated clients and random requests: make openapi EXAMPLES=100 SEED=42.
# Requires Go and `pip install jsonschema schemathesis openapi-python-client`.
openapi: ## Check the OpenAPI document against a member
	$(CARGO) test --workspace --no-run
	$(PYTHON) tests/foreign/openapi "$(BUILD_DIR)/debug/kvd" $(or $(EXAMPLES),100) $(or $(SEED),1)

# The same scenes and random requests on kvd and on etcd 3.7: make parity ETCD=FOLDER/etcd. Requires strace.
parity: ## Compare behaviour with etcd 3.7: ETCD=FOLDER/etcd
	@test -x "$(filter %/etcd,$(abspath $(ETCD)))" || \
		{ echo "name the program etcd of version 3.7: make parity ETCD=FOLDER/etcd"; exit 1; }
	$(CARGO) test --workspace --no-run
	KVD_ETCD_BIN="$(dir $(abspath $(ETCD)))" KVD_SEED=$(RUN_SEED) \
		$(CARGO) test --workspace --test clients -- --nocapture --ignored --test-threads 1 parity::

# kvctl keeps a watch, a lease and a lock through idle timeouts, crashes and a rolling restart. Requires haproxy and nginx.
proxies: ## Run kvctl behind HAProxy and nginx
	$(CARGO) build --workspace --bin kvd --bin kvctl --bin kvutl --test clients
	$(CARGO) test --workspace --test clients -- --include-ignored proxies:: $(TEST_ARGS)

# Manifests and chart on a real Kubernetes cluster on this machine, as root. Requires containerd, runc,
# containernetworking-plugins, iptables, conntrack, busybox-static, nginx-light, etcd-client, etcd-server, and in PATH the
# programs of conda-forge's kubernetes-server, kubernetes-node, kubernetes-client, kubernetes-helm and coredns.
# Then kubeadm installs two control planes on kvd.
# STEPS=20 SEED=42 makes that many random steps. KVD_RELEASED=FOLDER updates the pods from older programs.
kubernetes: ## Run the deployment scenarios on a real cluster
	$(CARGO) test --workspace --no-run
	$(if $(STEPS),KVD_KUBERNETES_STEPS=$(STEPS)) KVD_SEED=$(RUN_SEED) \
		$(CARGO) test --workspace --test kubernetes -- --nocapture --ignored --test-threads 1 \
		--skip control_plane:: $(if $(KVD_RELEASED),,--skip released)

# Two control planes share three members, and one of them floods. Needs kube-apiserver, kube-controller-manager
# and kubectl.
tenants: ## Run two control planes on one cluster
	$(CARGO) test --workspace --no-run
	$(CARGO) test --workspace --test kubernetes -- --nocapture --ignored fills_its_quota

##@ Benchmarks

# Against etcd: make compare ETCD=path-to-an-etcd-binary [COMPARE_ARGS="--seconds 3 …"]
# One build, because two would compile the shared crates with different features.
compare: ## Benchmark kvd and etcd: ETCD=FOLDER/etcd
	$(CARGO) build --release --workspace --exclude kvd-bench-micro --exclude kvd-kubernetes
	"$(BUILD_DIR)/release/kvd-bench-compare" \
		--kvd "$(BUILD_DIR)/release/kvd" \
		$(if $(ETCD),--etcd $(ETCD)) $(COMPARE_ARGS)

# The figures of README.md and docs/benchmarks.md: make benchmarks ETCD=FOLDER/etcd [PARTS="zones surge"]
# Like `dist`, it uses profile-guided optimisation if it can. To skip the builds, call benches/measure.py.
benchmarks: ## Measure and rewrite the manual's figures: ETCD=FOLDER/etcd
	@test -f "$(ETCD)" || { echo "specify etcd 3.7.5 or later: make benchmarks ETCD=FOLDER/etcd"; exit 1; }
	$(CARGO) build --release --workspace --exclude kvd-bench-micro --exclude kvd-kubernetes
	$(if $(LLVM_PROFDATA),$(MAKE) programs-pgo)
	benches/measure.py --etcd "$(ETCD)" --compare "$(BUILD_DIR)/release/kvd-bench-compare" \
		--programs "$(BUILD_DIR)/$(if $(LLVM_PROFDATA),dist,release)" \
		$(if $(LLVM_PROFDATA),--label "VERSION with PGO") $(PARTS)

# Lists the costs that have grown since the last release, or since BASELINE=COMMIT. Requires root, Go, openssl, FUSE and
# loop devices. WORKLOADS="connections fleet" runs only those. To skip the builds, call benches/regressions.py.
regressions: BASELINE ?= $(shell sed -n 's/^commit=//p' .ci/released)
regressions: BASELINE_DIR = $(BUILD_DIR)/baseline/$(shell git rev-parse --verify "$(BASELINE)^{commit}")
regressions: ## Compare CPU time, memory, threads and requests with the last release
	git cat-file -e "$(BASELINE)^{commit}"
	mkdir -p "$(BASELINE_DIR)"
	git archive "$(BASELINE)" | tar -x -C "$(BASELINE_DIR)"
	cd "$(BASELINE_DIR)" && $(CARGO) build --release --locked --target-dir target -p kvd -p kvctl -p kvutl
	$(CARGO) build --release -p kvd -p kvctl -p kvutl
	benches/regressions.py "$(BASELINE_DIR)/target/release" "$(BUILD_DIR)/release" $(WORKLOADS)

##@ Tests with faults and long runs

# Whole members on simulated time, network and disk: make sim SEEDS=1000 runs so many fresh seeds, and
# make sim SEED=42 replays one. With TWICE=1 each seed runs twice, and fails if its runs differ. TEST names
# another test than the general one.
sim: SEEDS ?= $(if $(SEED),1,100)
sim: TEST := clusters_survive_their_faults
sim: ## Simulate clusters: SEEDS=100, or SEED=42 to replay one
	$(if $(SEED),KVD_SEED=$(SEED)) $(if $(TWICE),KVD_SIM_TWICE=$(TWICE)) \
		KVD_SIM_SEEDS=$(SEEDS) KVD_SIM_FRESH=$(SEEDS) KVD_MUST_RUN=1 \
		$(CARGO) test --workspace $(RUNNER) --test sim -- --nocapture $(TEST)

# Power cuts and kills of log and store alone, seeded: make sim-disk SEED=42 replays one run.
sim-disk: ## Test the log and the store with power cuts
	KVD_SEED=$(RUN_SEED) $(CARGO) test --release -p kvd-wal --test wal power_cut::
	KVD_SEED=$(RUN_SEED) $(CARGO) test --release -p kvd-mvcc --test store -- power_cut:: kill::

# Random damage to the files of real members, and of stores alone, so many times for each engine.
damage: ## Corrupt random files of members and stores
	$(CARGO) test --workspace --no-run
	KVD_SEED=$(RUN_SEED) KVD_DAMAGES=$(or $(DAMAGES),500) KVD_STORE_DAMAGES=$(or $(DAMAGES),500) \
		$(CARGO) test --workspace --test faults -- --include-ignored --nocapture damage::random damage::stores

# A million keys under mixed load with restarts: make soak MINUTES=60.
soak: programs ## Run a mixed workload on a million keys: MINUTES=60
	KVD_BIN="$(BUILD_DIR)/dist/kvd" KVD_SOAK_KEYS=1000000 KVD_SOAK_SECONDS=$$(($(or $(MINUTES),60) * 60)) \
		$(CARGO) test -p kvd-tests --test robustness -- --nocapture soak::

# Clients whose history is checked while members are killed and paused: make robustness MINUTES=60. With
# PAUSES=1 members are only paused.
robustness: programs ## Check client histories under faults: MINUTES=60
	KVD_BIN="$(BUILD_DIR)/dist/kvd" KVCTL_BIN="$(BUILD_DIR)/dist/kvctl" \
		KVD_ROBUSTNESS_SECONDS=$$(($(or $(MINUTES),60) * 60)) KVD_SEED=$(RUN_SEED) \
		$(if $(PAUSES),KVD_ROBUSTNESS_PAUSES=$(PAUSES)) \
		$(CARGO) test -p kvd-tests --test robustness -- --nocapture linearizability::

# Counts false elections in a bad network, beside the release in the folder KVD_RELEASED:
# make elections MINUTES=60.
elections: programs ## Count unnecessary elections on a bad network
	KVD_BIN="$(BUILD_DIR)/dist/kvd" KVD_RELEASED=$(or $(KVD_RELEASED),$$(.ci/released)) \
		KVD_ELECTIONS_SECONDS=$$(($(or $(MINUTES),60) * 60)) KVD_SEED=$(RUN_SEED) \
		$(CARGO) test -p kvd-tests --test slow_network -- --nocapture --ignored elections::

# Clients hog the memory of three members in eleven ways, each alone and all at once. No member may pass its cap.
hogs: ## Test the memory cap with greedy clients
	$(CARGO) test --workspace --no-run
	$(CARGO) test --workspace --test clients -- --nocapture --ignored hogs::

# Causes common incidents on three members, and grades `kvctl doctor`: make incidents NAMES="packet-loss cpu-limit".
# Requires root, nft, openssl, faketime and a CPU cgroup.
incidents: build ## Check that doctor names the cause of each incident
	KVD="$(BUILD_DIR)/release/kvd" KVCTL="$(BUILD_DIR)/release/kvctl" python3 -B -u tests/incidents/run $(NAMES)

# Members with an empty page cache on imitated cloud volumes: make volumes SCENES="crowd:e2 large:gp3".
# Requires root, FUSE, loop devices, Go and memory cgroups.
volumes: SCENES := crowd:p2 crowd:e2 crowd:gp3 crowd-250:e2 evicted:p2 large:p2 large:gp3 readiness:p2
volumes: build ## Check that cold reads do not starve the log
	benches/volumes/run.py "$(BUILD_DIR)/release/kvd" $(SCENES)

# The tests of the suite `clusters` that take too long for CI.
slow-clusters: ## Kill members as they leave, and send a large snapshot
	$(CARGO) test --workspace --no-run
	$(CARGO) test --workspace --test clusters -- --nocapture --ignored --test-threads 1 \
		members_killed_at_each_step_of_leaving memory_and_time_of_a_large_snapshot

# Grows each thing that a member keeps in memory, and fails if a member is killed for it. Requires root.
# make growth ROWS="keys leases" MIB=512 runs only some rows, with more memory. The members see 64 CPUs.
growth: ## Grow each thing that a member keeps in memory
	$(CARGO) build --release -p kvd
	$(CARGO) build --workspace --bin kvctl --test faults
	KVD_BIN="$(BUILD_DIR)/release/kvd" KVD_GROWTH_ROWS="$(ROWS)" $(if $(MIB),KVD_GROWTH_MIB=$(MIB)) \
		TEST_CPUS=$(or $(TEST_CPUS),64) \
		$(CARGO) test --workspace --test faults -- --nocapture --ignored growth::nothing_that_grows

# Thirteen months with moved clocks, and a backup with a year's deltas. Requires 5 GiB of memory.
year: ## Run a cluster for a simulated year
	$(CARGO) build --workspace --bin kvd --bin kvctl --bin kvutl --test faults
	$(CARGO) test --workspace --test faults -- --nocapture --ignored --test-threads 1 \
		backup::year:: backup::long_histories::

# Runs each fuzz target, or those in FUZZ_TARGETS. Requires cargo-fuzz and a nightly compiler.
# kvd has no unsafe code, so the faster leak sanitizer suffices. It also lets libFuzzer detect huge allocations.
FUZZ_TARGETS ?= $(basename $(notdir $(wildcard fuzz/fuzz_targets/*.rs)))
fuzz: ## Run the fuzz targets
	mkdir -p fuzz/corpus
	cp -R fuzz/seeds/. fuzz/corpus
	for target in $(FUZZ_TARGETS); do \
		$(CARGO) +nightly fuzz run --sanitizer leak $$target -- -max_total_time=$(or $(FUZZ_SECONDS),300) || exit 1; \
	done

# Verifies the model of the rules for a member in doubt, and that it fails without each rule. Requires spin.
model: ## Verify the Spin model
	crates/raft/model/check

# Plants each bug of tests/planted in a scratch copy, and reports which check finds it.
planted: ## Report which check finds each planted bug
	tests/planted/run $(PATCHES)

# The random tests with seeds that CI has not tried, and the checks that take too long for CI: make nightly ETCD=….
# Set NIGHTLY to run only some of them.
NIGHTLY ?= test test-cpus-1 test-cpus-64 sim parity damage fuzz model oldest-rust try-packages \
	slow-clusters hogs proxies incidents growth year planted aarch64 portable machine
# Only `test` gets these counts, because they would take too long under emulation.
NIGHTLY_COUNTS ?= KVD_HISTORIES=10000 KVD_SEEDS=11 KVD_SIM_SEEDS=2 KVD_BOOTSTRAP_RUNS=5 KVD_DAMAGES=3 \
	KVD_UNDO_SEEDS=500
nightly: ## Run the checks that take too long for CI: ETCD=FOLDER/etcd
	KVD_SEED=$(RUN_SEED) PROPTEST_RNG_SEED=$(RUN_SEED) $(if $(ETCD),KVD_ETCD_BIN="$(dir $(abspath $(ETCD)))") \
		$(MAKE) --keep-going TWICE=1 TEST_ENV="$(NIGHTLY_COUNTS)" $(NIGHTLY)

##@ Tests on other platforms

test-cpus-1 test-cpus-64: test-cpus-%: ## Run all tests with members that see 1 or 64 CPUs
	TEST_CPUS=$* $(MAKE) test TEST_ENV=

# The package under systemd, Docker, Swarm, NFS and power cuts, in a virtual machine: make machine JOBS="nfs power".
# Requires qemu-system-x86 and e2fsprogs. The first run builds the machine, which requires root, mmdebstrap and micromamba.
machine: $(if $(KVD_PACKAGES),,programs) ## Test systemd, Docker and NFS in a virtual machine
	tests/machine/run $(JOBS)

# The programs for aarch64 under emulation: the tutorial, data directories of x86-64, and the tests of three crates.
# Requires micromamba, gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user.
aarch64: ## Test the aarch64 programs under emulation
	tests/ports/aarch64

# Checks the programs for macOS, and runs the tutorial on Linux with the fallbacks that macOS uses. Requires micromamba.
portable: ## Check the programs for macOS
	tests/ports/portable

# Checks the programs with the oldest supported compiler. Requires micromamba.
oldest-rust: ## Check the programs with the oldest supported Rust
	bash -ec 'source tests/ports/toolchain.sh; cross_cargo check --profile quick -p kvd -p kvctl -p kvutl'

# Installs, upgrades and removes the .deb and the .rpm in a clean Debian. Requires root, debootstrap and rpmbuild.
try-packages: ## Install, upgrade and remove the packages
	$(CARGO) test --workspace --no-run
	.ci/dist "$(BUILD_DIR)/debug"
