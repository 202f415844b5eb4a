# Run `make help` for a list of targets.
#
# Optional environment variables: LIBTORCH (use your own libtorch), CARGO_TARGET_DIR,
# XDG_CACHE_HOME (location of downloads) and FLOWERS (your own directory of flower
# photographs).

SHELL := /bin/bash
.DEFAULT_GOAL := help
.NOTPARALLEL:

CARGO ?= cargo
BIN := $(or $(CARGO_TARGET_DIR),target)$(addprefix /,$(CARGO_BUILD_TARGET))/release
# Everything uses one profile and one lock file, so that nothing is compiled twice.
PROFILE := --release --locked
FLAGS := $(PROFILE) --features dlc-torch/libtorch
# Plain `cargo test` leaves out the suite `cluster`, and ignores the other tests that need a download.
# `--tests` would leave that suite out too, even beside `--test cluster`.
ALL_RUST_TESTS := $(CARGO) test $(FLAGS) --no-fail-fast --lib --test '*'
TRAIN := $(CARGO) run --quiet $(FLAGS) --bin train --
FETCH := . bin/scripts/common.sh && fetch >/dev/null
WITH_MINIO := PATH="$$PATH:$$(tests/support/minio.sh)"
# A separate cargo command, because Cargo would otherwise enable the feature in the programs too.
FAILPOINT_TESTS := $(CARGO) test $(PROFILE) --package dlc-sim --package dlc-raft --features failpoints
# The tier of tests/slow.txt that `make test` runs.
TIER := fast
TEST_THREADS = $(shell echo $$((4 * $$(nproc 2>/dev/null || echo 1))))
BENCHMARKS := bench-features bench-pytorch bench-peers bench-scale bench-membership bench-sdfs bench-takeover bench-jobs
# The demo and the tests on real processes start the executables in this directory.
export DLC_BIN = $(abspath $(BIN))

SUITES := test-python test-reruns test-readers test-failpoints test-fuzz test-models test-engines test-arm test-platforms
.PHONY: help demo build run-introducer run-node test lint prerequisites deps libtorch gpu-libraries data data-flowers \
	samples models dist wheel bundle image prepare-tests cluster-test sim chaos examples gpu-test bench \
	docs graphs bench-report train-lenet train-resnet50 $(SUITES) $(BENCHMARKS) bench-gpu

# A line that begins with `##@` is a heading, and `##` after a target describes that target.
help:
	@awk -F ':.*## ' '/^##@ / { print substr($$0, 5) } \
		/^[a-z0-9-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ Start here

demo: deps models ## runs two jobs on 7 local nodes, and kills three of the nodes at once
	@FLOWERS="$(FLOWERS)" data/fetch.sh mnist flowers-optional
	@$(CARGO) build $(FLAGS) --bin introducer --bin node --bin torch-runner --bin dlc --example demo
	@$(BIN)/examples/demo

build: deps ## builds dlc, node, introducer, torch-runner and train in target/release
	@$(CARGO) build $(FLAGS) --bins

run-introducer: prerequisites ## starts an introducer; LISTEN=127.0.0.1:6000
	@$(CARGO) build $(PROFILE) --bin introducer --bin dlc
	@exec $(BIN)/introducer --listen $(or $(LISTEN),127.0.0.1:6000) $(ARGS)

run-node: build samples models ## starts a node and its console; NAME=, LISTEN=, INTRODUCER=, DATA_DIR=, ARGS=
	@exec $(BIN)/node $(if $(NAME),--name '$(NAME)') $(if $(LISTEN),--listen $(LISTEN)) \
		$(if $(INTRODUCER),--introducer $(INTRODUCER)) $(if $(DATA_DIR),--data-dir '$(DATA_DIR)') $(ARGS)

##@ Tests and benchmarks (see tests/README.md)

test: ## runs the fast tests; TIER=ci adds slow ones; SUITE=list shows other suites
ifdef SUITE
test: test-$(SUITE)
else
# The tests on real processes often wait, so many run at once, and the Python tests run beside them.
test: export RUST_TEST_THREADS = $(TEST_THREADS)
test: prepare-tests
	@$(WITH_MINIO) tests/run.sh $(TIER) $(ALL_RUST_TESTS) -- --include-ignored
ifeq ($(TIER),nightly)
	$(CARGO) test $(FLAGS) --doc
	SEEDS=300 STEPS=300 $(FAILPOINT_TESTS) --no-fail-fast -- failpoints_are_caught random_seeds three_nodes_die
endif
endif

# Only slow tests need the archive. Packing it uses one core, so the tests are compiled meanwhile.
prepare-tests: build data models
	@set -o pipefail; $(if $(filter-out fast,$(TIER)),bin/scripts/dist.sh $(BIN) >&2 |) $(ALL_RUST_TESTS) --no-run
	@missing=$$(bin/scripts/missing-packages.sh); test -z "$$missing" || echo "some tests will be skipped; to run them: apt-get install $$missing" >&2
	@test -z "$(LAVAPIPE)" || { $(FETCH) webgpu; }

lint: deps ## checks formatting, lints, documentation and dependencies
	@bin/scripts/lint.sh

# The suite has slow tests, which need the archive.
cluster-test: TIER := ci
cluster-test: export RUST_TEST_THREADS = $(TEST_THREADS)
cluster-test: prepare-tests ## runs the tests on real processes: join, put, get, infer, kill, restart
	$(WITH_MINIO) $(CARGO) test $(FLAGS) --test cluster

# The test reads its settings from the environment: see tests/sim/main.rs.
sim: ## runs the deterministic simulator with one seed, SEED=n, or many, SEEDS=n
	@test -n "$(SEED)$(SEEDS)$(STEPS)" || { echo 'error: no seed given: run `make sim SEED=7` or `make sim SEEDS=2000`' >&2; exit 2; }
	@$(FAILPOINT_TESTS) --quiet --test sim -- --nocapture $(if $(STEPS),three_nodes_die_at_any_step,random_seeds)

chaos: build ## runs ten real nodes under random faults; MINUTES=10, SEED=0 (needs root)
	@MINUTES=$(or $(MINUTES),10) ALL_TESTS=1 RUST_TEST_NOCAPTURE=1 $(CARGO) test --quiet $(FLAGS) --test chaos -- --include-ignored

examples: build data data-flowers ## runs bin/examples and the commands of the how-to pages; ARGS=
	@tests/examples/run.sh $(ARGS)

gpu-test: build data-flowers ## checks a GPU's rows in both precisions; DEVICE=cuda, MODEL=, IMAGES=DIR
	@$(FETCH) $(if $(filter webgpu,$(DEVICE)),webgpu,cuda)
	@"$$(tests/support/environment.sh models)/bin/python" -B tests/gpu.py $(or $(DEVICE),cuda) \
		$(or $(IMAGES),data/flowers) $(or $(MODEL),facebook/dinov2-small microsoft/resnet-50)

bench: ## runs all benchmarks but gpu, for two hours and as root; SUITE=list shows each of them
ifdef SUITE
bench: bench-$(SUITE)
else
# The other benchmarks run even if one fails.
bench:
	@$(MAKE) --keep-going $(BENCHMARKS); status=$$?; $(MAKE) bench-report && exit $$status
endif

##@ Downloads

prerequisites: ## lists what the build needs and this machine lacks
	@bin/scripts/prerequisites.sh

deps gpu-libraries data samples data-flowers models wheel: prerequisites

deps: ## downloads libtorch (540 MB), ONNX Runtime, OpenVINO and libjpeg-turbo
	@bin/scripts/deps.sh

# Another name for `deps`.
libtorch: deps

gpu-libraries: ## downloads what ONNX models need on GPUs (1.5 GB); PROVIDERS= (cuda webgpu)
	@$(FETCH) $(or $(PROVIDERS),webgpu cuda)

data: ## downloads MNIST and photographs (232 MB) into data/; FLOWERS=DIR
	@FLOWERS="$(FLOWERS)" CARGO="$(CARGO)" data/fetch.sh mnist flowers-optional photographs axe samples

samples:
	@FLOWERS="$(FLOWERS)" CARGO="$(CARGO)" data/fetch.sh samples

# Like `data`, for the flowers only. It fails if they cannot be downloaded.
data-flowers:
	@FLOWERS="$(FLOWERS)" data/fetch.sh flowers

models: ## downloads ResNet-50 (100 MB) if possible, and verifies models/
	@models/fetch.sh

##@ Packages

dist: build models ## packs the programs, libraries and models into target/dist
	@bin/scripts/dist.sh $(BIN)

wheel: ## builds the Python wheel in target/dist; ARCH= (x86_64 aarch64)
	@bin/scripts/wheel.sh $(ARCH)

# The build backend of the wheel runs this.
bundle: build
	@bin/scripts/bundle.sh $(BIN) $(BUNDLE)

image: dist ## builds the container image; IMAGE=localhost/dlc:latest, BASE=debian:12-slim
	@bin/scripts/image.sh

##@ Generated files and weights

docs: build ## writes the reference of the commands from their help texts
	@WRITE_DOCS=1 $(CARGO) test --quiet $(FLAGS) --test cluster the_reference_of_the_commands

graphs: build ## exports and verifies the graphs in models/graphs.toml; ONLY=REGEX
	@PYTHONPATH=src/inference/import/python tests/models/python.sh -m dlc_export.shipping models/graphs.toml models/graphs.tar.gz $(DLC_BIN)/dlc

bench-report: ## writes the benchmark report and the README's figures
	@$(or $(PYTHON),python3) -B tests/bench/report/generate.py

train-lenet: deps data ## trains LeNet on MNIST, in minutes; DATA=data/mnist, EPOCHS=
	@$(TRAIN) lenet --data $(or $(DATA),data/mnist) $(if $(EPOCHS),--epochs $(EPOCHS)) $(ARGS)
	@cd models && sha256sum lenet.safetensors >SHA256SUMS

train-resnet50: build data-flowers models ## trains the flowers head of ResNet-50 on a local cluster; FLOWERS=DIR
	@models/train-resnet50.sh $(BIN)

# `make test SUITE=x` runs the target `test-x`, and `make bench SUITE=x` runs `bench-x`. `#:` after
# such a target describes it.

# $(call list_suites,TARGET) prints the suites of TARGET. It fails unless that was asked for.
define list_suites
@test "$*" = list || echo 'error: there is no suite "$*". These are the suites:' >&2
@awk -F ':.*#: ' '/^$(1)-[a-z]+:.*#: / { sub("-", " SUITE=", $$1); printf "make %s\n    %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
@test "$*" = list
endef

test-%:
	$(call list_suites,test)

bench-%:
	$(call list_suites,bench)

test-python: build data models #: installs the wheel for this machine, and runs pytest against it; ARGS=, MINUTES= (property tests draw new cases for that long)
	@$(if $(MINUTES),PROPERTY_MINUTES=$(MINUTES) PYTEST_ADDOPTS=--capture=no) tests/python/run.sh $(ARGS)

test-reruns: #: changes datasets at random between runs of `infer --out DIR/`, and checks each table; MINUTES=30
	@$(MAKE) --no-print-directory test-python MINUTES=$(or $(MINUTES),30) ARGS=tests/python/test_repeated_runs.py

test-readers: #: writes random datasets with pyarrow, Polars, csv and tarfile, and checks what `infer` reads; MINUTES=30
	@$(MAKE) --no-print-directory test-python MINUTES=$(or $(MINUTES),30) ARGS=tests/python/readers

test-failpoints: #: activates each failpoint, and checks that the simulator catches it within 2,000 seeds
	@RUST_BACKTRACE=0 $(FAILPOINT_TESTS) --quiet -- --nocapture failpoints_are_caught

test-fuzz: #: fuzzes the decoders, each for 10 minutes; DECODER=image, SECONDS_EACH=60
	@DECODER="$(DECODER)" bin/scripts/fuzz.sh

test-models: build data data-flowers #: compares exported models with their own libraries; PARTS= (hub shipped shipped-exports shipped-settings architectures wrong-crop reproducible from-torch checkpoints workloads exporters rewrites yolo-outputs yolo maps regions full-decode large preprocessing prompts coco), ONLY=REGEX, COCO=DIR
	@$(CARGO) build --quiet $(FLAGS) --example rewrite
	@tests/models/run.sh $(PARTS)

test-engines: build #: runs dlc.Predictor in the real Ray, Daft and Spark, and their examples; ARGS=
	@tests/engines/run.sh $(ARGS)

test-arm: build samples #: runs three nodes of the Arm wheel under QEMU, and compares their labels with this machine's (needs Debian 12)
	@bin/scripts/wheel.sh aarch64
	@tests/arm/run.sh

test-platforms: dist data #: installs and tests against Slurm, Compose, Kubernetes, Prometheus and NFS; PARTS= (http slurm compose kubernetes nfs) (needs root)
	@tests/platform/run.sh $(PARTS)

# `ip`, `tc` and `nft` are there.
bench-scale bench-membership: export PATH := $(PATH):/usr/sbin:/sbin

bench-features: build data-flowers #: each feature through each interface, beside a script; PARTS= (small large; classification multi-label embedding raw detection segmentation matting depth rerun search train label duplicates accuracy map report), ROUNDS=, WORK=DIR
	@tests/bench/features/run.sh $(PARTS)

bench-jobs: build models data #: feeding, fairness and repeated runs; PARTS= (stages feed large-node fairness rerun many-parts table-rows), NODES=, ROUNDS=, ROWS=
	@$(WITH_MINIO) $(CARGO) run --quiet $(FLAGS) --example bench-jobs

bench-peers: build data #: dlc, Ray Data, Daft and a plain script on the same images; PARTS= (small free free-shards prompts engines worker-killed head-killed), ROUNDS=, SIZE=
	@$(WITH_MINIO) tests/bench/peers/run.sh $(PARTS)

bench-pytorch: build data-flowers #: dlc, a PyTorch loop and OpenVINO with the same models from the hub; PARTS= (resnet50 dinov2 detr), ROUNDS=, SIZE=
	@"$$(tests/support/environment.sh models)/bin/python" -B -u tests/bench/peers/hub_models.py $(PARTS)

bench-gpu: build #: dlc and PyTorch scripts on an NVIDIA GPU, in float16; PARTS= (resnet50 vit-b16 dinov2-small clip-l14; also camera four-cores), SIZE=, WORK=DIR, PYTHON= (needs torch for CUDA, torchvision, transformers and pyarrow)
	@$(FETCH) cuda
	@$(or $(PYTHON),python3) -B -u tests/bench/gpu/main.py $(PARTS)

bench-sdfs: build #: SDFS, compared with the speed of the disk; PARTS= (files repair), ROUNDS=
	@$(CARGO) run --quiet $(FLAGS) --example bench-sdfs

bench-scale: build #: speedup and traffic on up to 20 simulated machines; PARTS= (in-place busy traffic gpus), SLOWDOWN= (needs root, tc and cc)
	@$(CARGO) run --quiet $(FLAGS) --example bench-scale

bench-takeover: build models data #: time to recover after the coordinator of seven nodes fails while jobs run; PARTS= (killed stopped), ROUNDS=
	@$(CARGO) run --quiet $(FLAGS) --example bench-takeover

bench-membership: build #: failure detection time, false removals and idle traffic; PARTS= (stopped cut loss traffic), ROUNDS=
	@$(CARGO) run --quiet $(FLAGS) --example bench-membership
