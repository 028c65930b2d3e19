# The parts of `make check`.

# Each run of mypy has its own cache, because other options would make a shared one invalid.
MYPY := $(BIN)/mypy --strict --cache-dir .mypy_cache
TYPED := .ci/*.py crates/provision/python/mosec_installer crates/provision/python/mosec_downloader tests/support/skips/skip_guard.py \
  $(shell find tests/support/kit tests/releases bench/resilience -name '*.py' ! -name 'test_*' ! -name conftest.py)
# For code whose packages are in other environments.
WITHOUT_PACKAGES := --follow-imports=silent --ignore-missing-imports

check-python: $(VENV)/.test ## run Ruff and mypy
	$(BIN)/ruff check . && $(BIN)/ruff format --check .
	$(BIN)/mypy --config-file python-worker/pyproject.toml
	$(BIN)/mypy --config-file python-worker/pyproject.toml --platform darwin --cache-dir .mypy_cache/darwin
	$(MYPY)/darwin-tools --platform darwin $(filter crates/provision/%,$(TYPED))
	MYPYPATH=python-worker/python:tests:tests/support:tests/features $(MYPY)/tools --follow-imports=silent $(TYPED)
	MYPYPATH=python-worker/python:tests/support $(MYPY)/scripts $(WITHOUT_PACKAGES) \
	  configs/release/*.py configs/helm/mosec/files/*.py examples/automation/service/*.py bench/support/figures.py bench/support/offline.py bench/support/bare.py bench/calls/*.py \
	  tests/ecosystem/clients/services/*.py bench/fair_keys/*.py bench/starts/*.py bench/monitoring/*.py bench/builds/*.py bench/overhead/request_cost.py bench/overhead/idle.py
	MYPYPATH=python-worker/python:tests/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/support/figures.py bench/jobs/*.py bench/report
	MYPYPATH=python-worker/python:tests/support:bench:bench/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/tensors/*.py bench/tensors/service/*.py
	MYPYPATH=python-worker/python:tests/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/support/figures.py bench/autoscaling/*.py bench/support/offline.py
	MYPYPATH=python-worker/python:tests/support:bench/inference $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/support/figures.py bench/overload/*.py bench/overload/service/*.py
	MYPYPATH=python-worker/python:tests/support:bench/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/hosts/*.py
	MYPYPATH=python-worker/python:tests/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/affinity/*.py
	MYPYPATH=python-worker/python:tests/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/support/figures.py bench/support/offline.py bench/prefixes/*.py bench/prefixes/service/*.py
	MYPYPATH=python-worker/python:tests/support:tests/environments:bench/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/inference/in_container.py
	MYPYPATH=python-worker/python:tests/support:bench:bench/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/fleet/*.py bench/fleet/service/*.py
	MYPYPATH=python-worker/python:tests/support:bench $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/support/figures.py bench/support/bare.py bench/sockets/*.py bench/sockets/service/*.py
	MYPYPATH=python-worker/python:tests/support $(MYPY)/scripts $(WITHOUT_PACKAGES) bench/support/figures.py bench/fine_tunes/*.py $(addprefix examples/lora/,lora_model.py make_adapters.py server.py)
	MYPYPATH=python-worker/python $(MYPY)/scripts $(WITHOUT_PACKAGES) examples/tensors/client.py $(addprefix examples/speech/,captions.py realtime_api.py utterances.py)
	MYPYPATH=python-worker/python:examples $(MYPY)/scripts $(WITHOUT_PACKAGES) --explicit-package-bases --exclude /test_ examples/many_models
	MYPYPATH=python-worker/python $(MYPY)/tools --follow-imports=silent --explicit-package-bases docs/tools

check-rust: ## run rustfmt and Clippy
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings

check-macos: target/macos-env/.installed target/release-venv/.installed ## compile for macOS, and link with FULL=1 (needs micromamba, so `make check` omits it)
	MOSEC_TEST_PACKAGE="$(PACKAGE)" target/release-venv/bin/$(PYTEST) tests/environments/macos

check-rustdoc: ## check the documentation of the crates
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" \
	  $(CARGO) doc --workspace --features shared-with-tests --no-deps --document-private-items --quiet

check-dependencies: $(TOOLS)/.installed ## check the licenses, sources and duplicates of crates (deny.toml)
	$(TOOLS)/bin/cargo-deny --locked check bans licenses sources

check-advisories: $(TOOLS)/.installed ## look for security advisories about crates (downloads their database, so `make check` omits it)
	$(TOOLS)/bin/cargo-deny --locked check advisories
