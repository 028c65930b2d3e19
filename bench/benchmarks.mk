# Benchmarks. README.md in this directory explains them.

# Servers that `make bench` compares, and other options of bench/support/run.py.
BENCH_ARGS ?= --mosec $(REFERENCE)/bin/python --embedded $(BIN)/python --fastapi $(REFERENCE)/bin/python

REPORT_VENVS := $(VENV)/.test $(patsubst %,target/%-venv/.installed,autoscaling jobs models prefixes reference tensors) $(TRITON)/.complete $(LLAMA)/.installed

bench-report: $(if $(MEASURE),,install-wheel) $(REPORT_VENVS) ## measure one commit on a quiet machine, and write bench/REPORT.md and the README's figures
	PYTHONPATH=bench:bench/support exec $(PYTHON) -m report $(or $(MEASURE),$(VENV)) $(PARTS) \
	  $(if $(SMOKE),--form smoke) $(if $(MINUTES),--minutes $(MINUTES))

bench: $(VENV)/.test install-wheel $(REFERENCE)/.installed ## compare performance with MOSEC and FastAPI from PyPI (needs wrk)
	$(BIN)/python bench/support/run.py $(BENCH_ARGS)

bench-model: $(MODELS)/.wheel $(REFERENCE)/.installed ## compare a real model alone, behind this project, MOSEC and LitServe
	PYTHONPATH=bench:bench/support $(MODELS)/bin/python bench/inference/embeddings.py single --litserve $(MODELS)/bin/python --mosec $(REFERENCE)/bin/python

bench-queries: $(MODELS)/.wheel ## measure queries beside a long list, with a real model
	PYTHONPATH=bench:bench/support $(MODELS)/bin/python bench/inference/embeddings.py queries

bench-containers: $(VENV)/.test $(if $(MEASURE),,install-wheel) $(REFERENCE)/.installed ## compare engines in containers with the same ones outside (needs root, wrk, and what .ci/docker installs)
# The registry is downloaded at its first use, which is impossible in the namespace.
	PYTHONPATH=tests/support:tests/environments $(BIN)/python -c 'from containers import registry; registry.program()'
	PYTHONPATH=bench/support:tests/support:tests/environments unshare --net sh -c \
	  'ip link set lo up && exec $(BIN)/python bench/inference/in_container.py $(or $(MEASURE),$(VENV)) $(CONTAINERS_ARGS)'

bench-autoscaling: target/autoscaling-venv/.wheel ## compare autoscaling with Ray Serve (needs unshare and ip)
	PYTHONPATH=bench/support target/autoscaling-venv/bin/python bench/autoscaling/compare.py

# The script moves into a network namespace with only loopback before it starts Ray.
bench-calls: $(if $(MEASURE),,install-wheel) target/autoscaling-venv/.installed ## compare calls between stages with Ray Serve's handles (needs wrk, nginx, unshare and ip)
	PYTHONPATH=bench/support $(PYTHON) bench/calls/compare.py --ray target/autoscaling-venv $(or $(MEASURE),$(VENV)) $(CALLS_ARGS)

bench-sockets: $(VENV)/.test $(if $(MEASURE),,install-wheel) $(REFERENCE)/.installed ## hold 1,000 WebSockets that call a batched model, beside FastAPI (needs nginx)
	PYTHONPATH=bench:bench/support:tests/support $(BIN)/python bench/sockets/compare.py $(or $(MEASURE),$(VENV)) $(SOCKETS_ARGS)

bench-tensors: $(if $(MEASURE),,install-wheel) $(TENSORS)/.installed $(TRITON)/.complete ## compare tensors over HTTP and gRPC with Triton, and the ONNX worker with ONNX Runtime alone
	PYTHONPATH=bench:bench/support:tests/support $(TENSORS)/bin/python bench/tensors/compare.py $(or $(MEASURE),$(VENV)) $(TENSORS_ARGS)

bench-overload: $(if $(MEASURE),,install-wheel) ## measure the answers in time under overload, for services of many shapes
	PYTHONPATH=bench/support:tests/support $(PYTHON) bench/overload/shapes.py $(or $(MEASURE),$(VENV)) $(OVERLOAD_ARGS)

bench-overload-plot: $(if $(MEASURE),,install-wheel) $(patsubst %,target/%-venv/.installed,autoscaling models reference) ## overload a real model, beside MOSEC, LitServe and Ray Serve (needs unshare and ip)
	PYTHONPATH=bench:bench/support:bench/inference $(MODELS)/bin/python bench/overload/peers.py $(or $(MEASURE),$(VENV)) $(OVERLOAD_ARGS)

bench-fleet: $(if $(MEASURE),,$(VENV)/.test install-wheel) $(if $(WITH_RAY),target/autoscaling-venv/.installed) ## compare clusters of many shapes with their capacity and an ideal queue; WITH_RAY=1 adds Ray Serve (needs unshare and ip)
	PYTHONPATH=bench:bench/support:tests/support $(PYTHON) bench/fleet/compare.py $(or $(MEASURE),$(VENV)) $(if $(WITH_RAY),--ray target/autoscaling-venv) $(FLEET_ARGS)

bench-advice: $(if $(MEASURE),,install-wheel) ## plant four problems, and measure the effect of the advice of `mosectl status` (needs wrk)
	PYTHONPATH=bench/support $(or $(MEASURE),$(VENV))/bin/python bench/monitoring/advice.py

bench-console: $(VENV)/.test $(if $(MEASURE),,install-wheel) ## measure how soon the console is usable with 1,000 pipelines (needs Chromium)
	PYTHONPATH=tests/support:tests/features/web $(BIN)/python bench/monitoring/console_overview.py $(or $(MEASURE),$(VENV)) $(CONSOLE_ARGS)

bench-gateways: $(if $(MEASURE),,install-wheel) ## compare the batches with one gateway and with several (needs wrk)
	PYTHONPATH=bench/support $(or $(MEASURE),$(VENV))/bin/python bench/overhead/gateways.py $(GATEWAYS_ARGS)

bench-agreement: $(if $(MEASURE),,install-wheel) ## check that the console, `status` and `mosectl bench` agree with wrk (needs wrk)
	PYTHONPATH=bench/support $(or $(MEASURE),$(VENV))/bin/python bench/monitoring/agreement.py $(AGREEMENT_ARGS)

bench-starts: $(if $(MEASURE),,$(MODELS)/.wheel) target/autoscaling-venv/.installed ## measure starts and memory with `preload`, beside Ray Serve (needs unshare and ip)
	PYTHONPATH=bench/support:tests/support $(or $(MEASURE),$(MODELS))/bin/python bench/starts/starts.py --ray target/autoscaling-venv $(STARTS_ARGS)

bench-fine-tunes: $(if $(MEASURE),,$(MODELS)/.wheel) target/autoscaling-venv/.installed ## compare 40 LoRA adapters with Ray Serve's multiplexing (needs unshare and ip)
	PYTHONPATH=bench/support:tests/support $(or $(MEASURE),$(MODELS))/bin/python bench/fine_tunes/compare.py $(FINE_TUNES_ARGS)

bench-affinity: $(if $(MEASURE),,install-wheel) ## measure the rate with `affinity`, for one busy tenant and in a flood
	PYTHONPATH=tests/support $(or $(MEASURE),$(VENV))/bin/python bench/affinity/floods.py $(AFFINITY_ARGS)

bench-prefixes: $(if $(MEASURE),,install-wheel) target/prefixes-venv/.installed $(LLAMA)/.installed ## compare the cache hits of `affinity: prefix` with SGLang's gateway and round robin (needs unshare and ip)
	PYTHONPATH=bench/support:tests/support target/prefixes-venv/bin/python bench/prefixes/compare.py $(or $(MEASURE),$(VENV)) $(PREFIXES_ARGS)

bench-prefix-cost: ## measure the time to find the prefix of a long prompt, and the memory for a million prompts
	$(CARGO) test --release -p mosec-dispatch --lib -- --ignored --nocapture --test-threads 1 prefix::

bench-fair-keys: $(if $(MEASURE),,install-wheel) ## measure how two API keys share an engine with `fair_keys`, and a limit in tokens
	PYTHONPATH=tests/support $(or $(MEASURE),$(VENV))/bin/python bench/fair_keys/two_keys.py $(FAIR_KEYS_ARGS)

bench-jobs: $(if $(MEASURE),,install-wheel) target/jobs-venv/.installed $(MODELS)/.installed ## measure bulk work, and compare jobs with Celery (needs redis-server)
	PYTHONPATH=bench/support:tests/support target/jobs-venv/bin/python bench/jobs/compare.py $(or $(MEASURE),$(VENV)) $(JOBS_ARGS)

bench-sharing: $(if $(MEASURE),,install-wheel) ## measure how bulk work and clients share a model
	PYTHONPATH=tests/support $(or $(MEASURE),$(VENV))/bin/python bench/jobs/sharing.py $(SHARING_ARGS)

bench-large: $(if $(MEASURE),,install-wheel) ## measure a gateway's memory and the latency of small requests beside four videos (needs curl)
	PYTHONPATH=tests/support:tests/features $(PYTHON) bench/overhead/large_files.py $(or $(MEASURE),$(VENV)) $(LARGE_ARGS)

bench-hosts: $(if $(MEASURE),,install-wheel) $(REFERENCE)/.installed target/autoscaling-venv/.installed ## compare the cluster with MOSEC behind nginx, as if on two hosts (needs wrk, nginx, unshare and ip)
	PYTHONPATH=bench/support:tests/support $(PYTHON) bench/hosts/compare.py --mosec $(REFERENCE) --ray target/autoscaling-venv $(or $(MEASURE),$(VENV)) $(HOSTS_ARGS)

bench-link: $(if $(MEASURE),,install-wheel) $(REFERENCE)/.installed ## count the packets, system calls and wake-ups of a request (needs wrk and strace)
	PYTHONPATH=bench/support $(PYTHON) bench/overhead/request_cost.py --mosec $(REFERENCE)/bin/python $(addsuffix /bin/python,$(or $(MEASURE),$(VENV))) $(LINK_ARGS)

bench-release: dist/release/SHA256SUMS wheel ## compare the speed of the wheels of `make release` and `make wheel` (needs wrk)
	PYTHONPATH=bench/support $(PYTHON) tests/environments/wheels/compare.py dist/*.whl dist/release/*_$$(uname -m).whl $(COMPARE_ARGS)

bench-first-run: ## time `make demo` and `make test` in new clones, as with FIRST_RUN_ARGS="OLD_COMMIT HEAD"
	$(PYTHON) bench/builds/first_commands.py $(or $(FIRST_RUN_ARGS),HEAD)

bench-rebuilds: ## time the builds after an edit, and `pip install .`, as with REBUILDS_ARGS="OLD_COMMIT HEAD" (needs cargo-nextest)
	PYTHONPATH=bench/support $(PYTHON) bench/builds/rebuilds.py $(or $(REBUILDS_ARGS),HEAD)

bench-soak: $(if $(MEASURE),,install-wheel) ## show the memory of each daemon during 30 minutes of random operations and faults
	PYTHONPATH=tests/support $(PYTHON) bench/resilience/soak.py $(or $(MEASURE),$(VENV)) $(SOAK_ARGS)

bench-agent-kill: $(if $(MEASURE),,install-wheel) ## measure the latency that a killed agent adds, or compare it with MEASURE="VENV VENV"
	PYTHONPATH=tests/support $(PYTHON) bench/resilience/agent_kill.py $(or $(MEASURE),$(VENV))

scale: ## measure one leader with 1000 simulated agents and 1000 autoscaled pipelines
	$(CARGO) test --release -p mosec-control-plane --test scale -- --ignored --nocapture --test-threads 1 --skip ageing::
