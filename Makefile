# `make` prints what there is.
SEED ?= 1
SEEDS ?= 0..200
SECONDS ?= 60
PROFILE = release
PLANTED_DIR = $(or $(CARGO_TARGET_DIR),target)/planted

.PHONY: help test test-fast image crds scripts mutants simulate campaign torture instructions cluster cluster-down e2e bench bench-failover fmt exhaustive bench-operator fuzz planted

help: ## this list
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

test: ## everything: format, lints, licences, units, scripts, simulator, charts, a real Kubernetes
	@tests/run all

test-fast: ## the same without a cluster; its last line says what was not run
	@tests/run fast

image: ## the container image, as target/image.tar (and in Docker, where one runs)
	@tests/cluster/build-image

crds: ## generates crds/, the chart's copy and docs/reference.md from operator/api
	cargo run --quiet -p lockstep-api --bin crdgen

scripts: ## blesses the golden scripts of the rules: read the diff
	UPDATE_GOLDENFILES=1 cargo test --quiet -p lockstep-consensus --test scripts

mutants: ## takes each rule's line out and demands that its golden script fails
	replica/consensus/tests/mutants

exhaustive: ## explores every state that three replicas can reach, within bounds: three minutes, 2.2 GiB
	LOCKSTEP_TO_THE_END=1 cargo test --release -p lockstep-consensus --test exhaustive -- --nocapture --test-threads 1

simulate: ## replays one seed: make simulate SEED=8213; or many: SEEDS=0..2000; LIFE=1: long lives; SHORT=1: short ones; TRACE=1; SHRINK=1; PLANTED=…
	@$(if $(PLANTED),RUSTFLAGS="--cfg planted") cargo run --quiet --profile $(PROFILE) -p lockstep-simulator $(if $(PLANTED),--target-dir $(PLANTED_DIR)) -- \
		$(if $(filter command%,$(origin SEEDS)),--seeds $(SEEDS),--seed $(SEED)) $(if $(LIFE),--life) $(if $(SHORT),--short) \
		$(if $(TRACE),--trace) $(if $(SHRINK),--shrink) $(if $(WITHOUT),--without $(WITHOUT)) $(if $(PLANTED),--planted $(PLANTED))

campaign: ## runs short seeds on all cores, the first that have not passed yet, and adds them up in docs/reliability.md: make campaign SEEDS=1000000
	@replica/simulator/campaign --campaign $(if $(filter command%,$(origin SEEDS)),$(SEEDS),100000)

torture: ## harms real replicas under load and judges what clients saw; MINUTES=10, GROUPS=3, SEED=…: the same faults again; PLANTED=no-fsync: a bug
	@MINUTES=$(MINUTES) PLANTED=$(PLANTED) tests/torture/run $(if $(GROUPS),--groups $(GROUPS)) \
		$(if $(filter command line,$(origin SEED)),--seed $(SEED))

fuzz: ## feeds decoders and rules with bytes that coverage guides: make fuzz TARGET=wal SECONDS=600; without a target: all
	@tests/fuzz/run $(SECONDS) $(TARGET)

planted: ## plants one bug after the other and demands that the simulator or a test finds it: make planted BUG=read; SEEDS=0..500: at most
	RUSTFLAGS="--cfg planted" cargo run --quiet --release -p lockstep-simulator --target-dir $(PLANTED_DIR) -- \
		--hunt "$(BUG)" --seeds $(if $(filter command%,$(origin SEEDS)),$(SEEDS),0..10000) --jobs 2 $(if $(SHORT),--short)
	RUSTFLAGS="--cfg planted" cargo test --quiet --release -p lockstep-engine --test log --target-dir $(PLANTED_DIR) planted

instructions: ## counts the instructions of the hot paths and compares; UPDATE=1: accepts what it finds
ifdef UPDATE
	cargo run --release --locked --quiet -p lockstep-instructions -- --update
else
	@tests/run instructions
endif

cluster: ## a real Kubernetes on this machine; prints its KUBECONFIG
	@tests/cluster/cluster up

cluster-down: ## takes it away again
	@tests/cluster/cluster down

e2e: ## the end-to-end tests alone
	@tests/e2e/run

bench: ## beside etcd, side by side on this machine; writes docs/performance.md. QUICK=1: to see that it runs
	@QUICK=$(QUICK) tests/bench/run

bench-failover: ## kills the leader 500 times and measures how long it is missed; writes docs/performance.md. QUICK=1: 10 times
	@QUICK=$(QUICK) tests/bench/run failover

bench-operator: ## what the operator needs in memory for 100 services, on a real Kubernetes
	@tests/bench/operator

fmt: ## formats all Rust code
	cargo fmt --all
