# One target for each test suite. tests/SUITES.md says what they need.

# Only the command line sets these, because their names are common in environments. FULL=1 selects the long form of a suite.
PACKAGE :=
RELEASE :=
SHARD := 1/1
FULL :=
override FULL := $(filter-out 0,$(FULL))
ifdef FULL
export MOSEC_TEST_LONG := 1
export MOSEC_TEST_SEEDS ?= 0..20
endif

# Most tests wait for other processes, so suites run more tests at a time than small machines have cores.
PYTEST := python -m pytest -q -rfEs
PARALLEL := --dist loadfile -n
MODEL_EXAMPLES := $(addprefix examples/,chat chat_engine embedding image_classification lora many_models rag rerank speech stable_diffusion steps)
# The profiles in .config/nextest.toml select the Rust tests. Without nextest, `cargo test` runs them.
NEXTEST := $(shell $(CARGO) nextest --version >/dev/null 2>&1 && echo $(CARGO) nextest run --workspace)
# Long tests are in modules with the name `long`. Both runners accept this option.
SKIP_LONG := $(if $(FULL),,--skip ::long::)
# The Rust tests of features that the portable code lacks.
LINUX_ONLY := $(addprefix --skip ,$(shell awk '/^[a-z0-9_:]+  / { print $$1 }' tests/support/skips/linux_only.txt))
SKIP_LINUX_ONLY = $(if $(filter Darwin 1,$(shell uname) $(MOSEC_TEST_PORTABLE)),$(LINUX_ONLY))

test-slow: test-docs test-cluster test-timing test-examples test-compat test-generation test-hosts test-releases test-behavior test-portable
test-slow: test-links test-recipes test-web test-calls test-jobs test-python-slow test-clients test-models test-loom test-install test-observability ## run the suites that `make test` omits, except containers, Compose and Kubernetes

test-python: wheel-dev $(if $(FULL),target/plasma-venv/.wheel-dev) ## test the Python package
	$(BIN)/stubtest mosec._native
	$(BIN)/$(PYTEST) $(PARALLEL) 6 python-worker/tests tests/support/kit tests/support/skips -m 'not slow'
	$(if $(FULL),target/plasma-venv/bin/$(PYTEST) python-worker/tests/test_mixins.py -k plasma)

test-python-slow: wheel-dev target/python-env/.installed $(if $(FULL),target/newest-venv/.wheel-dev) ## test the Python package with clusters, engines and other interpreters
	$(BIN)/$(PYTEST) $(PARALLEL) 6 python-worker/tests -m slow
	$(if $(FULL),env -u MOSEC_TEST_LONG target/newest-venv/bin/$(PYTEST) $(PARALLEL) 6 python-worker/tests -k 'not redis and not onnx')

# Also omits the files that mostly test the Rust code below the package.
test-python-quick: wheel-dev ## run the quicker tests of the Python package
	$(BIN)/$(PYTEST) $(PARALLEL) 4 python-worker/tests \
	  -m 'not slow' $(patsubst %,--ignore=python-worker/tests/test_%.py,json native openai_errors service)

# The extension has no Rust tests, and their empty program would need Python's shared library.
RUST_PACKAGES := --workspace --exclude mosec-python

build-tests: $(WHEEL_DEV_BUILT) ## compile the tests of test-rust
	$(ALL_CORES) $(or $(NEXTEST),$(CARGO) test $(RUST_PACKAGES) --lib --test cluster) --no-run

test-rust: wheel-dev programs ## run unit, property and conformance tests, and some with real clusters
ifdef NEXTEST
	$(NEXTEST) --profile quick $(if $(PACKAGE),-E 'package(=$(PACKAGE))') -- $(SKIP_LINUX_ONLY)
else
	$(CARGO) test $(if $(PACKAGE),--package $(PACKAGE),$(RUST_PACKAGES)) --lib -- --skip ::long:: --skip ::slow:: --skip ::simulation:: $(SKIP_LINUX_ONLY)
	$(if $(PACKAGE),,$(CARGO) test --workspace --test cluster -- ::quick:: retries:: leader_crash:: power_loss:: $(SKIP_LINUX_ONLY))
endif

# Triton does not run on every machine. The tests that need it then skip, except in CI.
test-tensors: $(TENSORS)/.wheel-dev ## test the Open Inference Protocol with real clients, and compare with Triton
	@$(MAKE) --no-print-directory --silent $(TRITON)/.complete || echo "== cannot install Triton here, so its tests will skip"
	$(TENSORS)/bin/$(PYTEST) tests/features/tensors

test-cluster: wheel-dev programs ## test simulated and real clusters, with failures and restarts under load
	$(if $(NEXTEST),$(NEXTEST) --profile cluster,$(CARGO) test --workspace --tests) -- $(SKIP_LONG) $(SKIP_LINUX_ONLY)
	MOSEC_SOAK_SECONDS=$${MOSEC_SOAK_SECONDS:-300} $(BIN)/$(PYTEST) -rfEsP $(PARALLEL) 2 tests/features/ageing
	$(if $(FULL),$(CARGO) test --workspace --test scale -- --ignored --nocapture ageing::)

test-timing: wheel-dev programs ## test the promises about time, which needs a quiet machine
	sync  # The logs of the members would wait for the disk while it writes the files of earlier commands.
	$(if $(NEXTEST),$(NEXTEST) --profile timing,@echo "== without nextest, test-cluster includes these tests")

# Tests of tests/features/cluster for one response to each request, kills, updates, authentication and pauses.
WITHOUT_UDP := retries::no_request_fails updates::quick:: certificates::only_the_http_port pauses::no_stream_or_request_fails
ifdef FULL
WITHOUT_UDP := faults:: soak:: retries:: streams:: generators:: engines::streams updates:: rollout:: pauses:: security::agents \
  security::new certificates::only certificates::certificates revocation::a_ revocation::long:: ca_rotation:: --skip new_source_ports
endif

test-links: wheel-dev programs ## test clusters in a network without UDP, and a node behind an SSH tunnel
	PYTHONPATH=tests/support $(BIN)/python -c 'from kit.postgres import find_program; find_program("sshd", "openssh-server")'
	tests/environments/links/without-udp $(BIN)/$(PYTEST) $(PARALLEL) 2 tests/environments/links
	tests/environments/links/without-udp $(if $(NEXTEST),$(NEXTEST) -E 'package(=mosec-tests)',$(CARGO) test --package mosec-tests) --test cluster -- $(WITHOUT_UDP)

test-examples: wheel-dev ## test the examples that download no model
	$(BIN)/$(PYTEST) $(PARALLEL) 2 examples $(MODEL_EXAMPLES:%=--ignore=%)

test-models: $(MODELS)/.wheel-dev $(LLAMA)/.installed $(if $(FULL),target/phoenix-venv/.installed) ## test real models and PyTorch programs (installs 6 GB of packages and 1 GB of models)
	PATH="$$PATH:$(CURDIR)/$(LLAMA)/bin" $(MODELS)/bin/$(PYTEST) $(PARALLEL) 2 $(MODEL_EXAMPLES) tests/ecosystem/pytorch tests/ecosystem/onnx_files

test-compat: wheel-dev $(REFERENCE)/.installed ## run the same services on MOSEC from PyPI and on this project, and compare
	$(BIN)/$(PYTEST) tests/ecosystem/compat

# The tests that depend most on the channel to workers, and on how processes start and end.
PORTABLE_PYTHON := calls cancellation native own_process stream views worker_process
PORTABLE_COMPAT := batches
PORTABLE_CLUSTER := client_disconnects embedded retries worker_responses

test-portable: export MOSEC_TEST_PORTABLE := 1
test-portable: wheel-dev programs $(REFERENCE)/.installed target/python-env/.installed ## run the code for macOS on Linux, with parts of the Python, compatibility and cluster suites
	$(BIN)/$(PYTEST) tests/environments/portable
	$(BIN)/$(PYTEST) $(PARALLEL) 6 tests/support/kit $(if $(FULL),python-worker/tests,$(PORTABLE_PYTHON:%=python-worker/tests/test_%.py))
	$(BIN)/$(PYTEST) $(if $(FULL),tests/ecosystem/compat,$(PORTABLE_COMPAT:%=tests/ecosystem/compat/test_%.py))
	$(if $(NEXTEST),$(NEXTEST) --lib --test channel --profile quick -E 'package(/^mosec-(os|shm-ring|provision|node-agent)$$/)' -- $(LINUX_ONLY))
	$(or $(NEXTEST),$(CARGO) test --workspace) --test cluster -- $(if $(FULL),,$(PORTABLE_CLUSTER:=::)) --skip ::timing:: $(SKIP_LONG) $(LINUX_ONLY)

test-generation: wheel-dev ## test engines and generators during failures and updates
	$(BIN)/$(PYTEST) tests/features/generation $(if $(FULL),-vv -s,$(PARALLEL) 2)

test-vllm: wheel-dev $(VLLM)/.installed ## test the real vLLM for CPUs, also on several nodes (installs 6 GB, and needs root)
	$(BIN)/$(PYTEST) -s tests/features/generation/test_vllm*.py --vllm=$(VLLM)/bin/vllm

test-calls: wheel-dev ## test calls between stages on two nodes, during failures and updates, traces, and failing replicas
	$(BIN)/$(PYTEST) $(PARALLEL) 2 tests/features/calls tests/features/traces tests/features/outliers

test-jobs: wheel-dev ## test jobs and bulk work on SQLite and PostgreSQL, also during failures
	PYTHONPATH=tests/support $(BIN)/python tests/features/jobs/store/with_postgres.py \
	  $(if $(NEXTEST),$(NEXTEST) -E 'package(=mosec-jobs)',$(CARGO) test --package mosec-jobs)
	$(BIN)/$(PYTEST) $(PARALLEL) 4 tests/features/jobs

# The clients get a network with only loopback, because some of them download files by default.
test-clients: target/clients-venv/.wheel-dev $(LLAMA)/.installed ## test the clients of docs/guides/clients.md with llama.cpp and with workers
	PATH="$(CURDIR)/$(LLAMA)/bin:$$PATH" unshare --net --map-root-user sh -c \
	  'ip link set lo up && exec target/clients-venv/bin/$(PYTEST) -p no:langsmith_plugin tests/ecosystem/clients'

test-hosts: export PATH := $(PATH)$(if $(FULL),:$(CURDIR)/$(LLAMA)/bin)
test-hosts: wheel-dev target/seaweedfs-env/.installed $(if $(FULL),target/sandbox-env/.installed target/engines-venv/.wheel-dev $(LLAMA)/.installed,$(TOOLS)/.installed) ## test GPUs, installers, isolation, model files and systemd
	$(BIN)/$(PYTEST) $(PARALLEL) 2 tests/environments/hosts --ignore=tests/environments/hosts/engines
	$(if $(FULL),target/engines-venv/bin/$(PYTEST) tests/environments/hosts/engines)

HOST_FAULTS := clocks health model_files/test_copies.py packages/test_damaged_files.py

test-hosts-short: wheel-dev target/seaweedfs-env/.installed $(TOOLS)/.installed ## test hosts without wrong clocks, full disks, copies and damaged files
	$(BIN)/$(PYTEST) $(PARALLEL) 2 tests/environments/hosts $(patsubst %,--ignore=tests/environments/hosts/%,engines $(HOST_FAULTS))

test-recipes: wheel-dev target/recipes-venv/.installed ## deploy the recipes of docs/guides/existing-services.md to empty nodes
	target/recipes-venv/bin/$(PYTEST) tests/ecosystem/recipes

test-releases: old-wheels ## test the names and data of all releases, and an upgrade from the newest one under load
	$(BIN)/$(PYTEST) -rfEsP $(PARALLEL) 2 tests/releases

test-behavior: wheel-dev $(if $(FULL),$(REFERENCE)/.installed $(TOOLS)/.installed target/seaweedfs-env/.installed) ## run the examples and black-box tests of the newest release, or of RELEASE=COMMIT, with this code
	MOSEC_COMPAT_REFERENCE=$(abspath $(REFERENCE))/bin/python $(BIN)/python tests/releases/behavior $(RELEASE) --shard $(SHARD) $(if $(FULL),--full)

test-install: wheel-dev target/linters-env/.installed | $(if $(FULL),target/install) ## check the source distribution and the workflow; FULL=1 installs from source
	$(BIN)/$(PYTEST) tests/repository/install

test-observability: wheel-dev ## test alerts, rules and dashboards
	$(BIN)/$(PYTEST) $(PARALLEL) 2 tests/features/observability

test-web: wheel-dev web/node_modules/.installed $(if $(FULL),$(MODELS)/.wheel-dev) ## test the playground and the console in Chromium
	$(BIN)/$(PYTEST) $(PARALLEL) 2 tests/features/web

test-web-short: wheel-dev web/node_modules/.installed ## send a request in the playground, and sign in to the console
	$(BIN)/$(PYTEST) tests/features/web/test_playground.py::test_a_cluster_from_its_start_to_its_end \
	  tests/features/web/test_console_page.py::test_nothing_is_shown_without_the_token

screenshots: wheel-dev $(MODELS)/.wheel-dev ## take the screenshots in docs/img, with Chromium and real models
	PYTHONPATH=tests/support $(BIN)/python tests/features/web/screenshots.py

test-loom: ## model-check the shared-memory ring
	RUSTFLAGS="--cfg loom" $(CARGO) test -p mosec-shm-ring --lib --release --target-dir target/loom \
	  --config profile.release.package.mosec-types.opt-level=0 -- $(SKIP_LONG) loom

test-containers: wheel-dev $(if $(FULL),$(IMAGE_PACKAGES)) ## test container images as engines (needs root, and what .ci/docker installs)
	$(BIN)/$(PYTEST) $(PARALLEL) 3 tests/environments/containers

test-compose: image-files target/compose-env/.installed ## test the cluster of docker-compose.yml (needs Docker and the base images)
	$(BIN)/$(PYTEST) tests/environments/compose
	$(if $(FULL),MOSEC_TEST_COMPOSE=/usr/bin/docker-compose $(BIN)/$(PYTEST) tests/environments/compose)

# Only the OCR example needs further packages in the image of the agents.
test-compose-short: image-files target/compose-env/.installed ## start that cluster, deploy, send a request, and find it in Prometheus
	MOSEC_AGENT_PACKAGES= $(BIN)/$(PYTEST) tests/environments/compose/test_compose.py::test_prometheus_counts_a_request_to_a_deployed_service

test-images: $(VENV)/.test target/compose-env/.installed ## let Compose build the images from source, and serve with them (slow)
	MOSEC_ARTIFACTS=source MOSEC_TEST_LONG=1 $(BIN)/$(PYTEST) tests/environments/compose -k 'healthy_within or first_use or backup_and_restore'

test-kubernetes: wheel-dev ## test the Helm chart in the cluster that KUBECONFIG names
	$(BIN)/$(PYTEST) tests/environments/kubernetes

old-wheels: wheel-dev | target/releases/build ## build the releases that test-releases runs
	$(BIN)/python tests/releases/builder.py $(if $(FULL),--all)

# Builds of other sources start with a copy of the libraries that `wheel-dev` has compiled.
target/releases/build target/install: | wheel-dev
	@mkdir -p $@
	@cd target && tar -c --format=posix --exclude='*mosec*' debug/build | tar -x -C ../$@
