# Commands for development. `make help` lists them. Each one first installs and builds what it needs.
# macOS has GNU Make 3.81 and the tools of BSD, and `demo`, `test` and `verify` must work with them.

PYTHON ?= python3
CARGO ?= cargo
VENV := .venv
BIN := $(VENV)/bin
CHECK_TOOLS = PYTHON='$(PYTHON)' CARGO='$(CARGO)' requirements/check-tools.sh $@
# Only the command line sets this.
OPTIMIZED :=
MACOS := $(filter Darwin,$(shell uname 2>/dev/null))

ifdef MACOS
# maturin sets this, and Cargo would compile again whenever it changes.
export MACOSX_DEPLOYMENT_TARGET ?= 11.0
endif

include requirements/environments.mk web/web.mk docs/tools/docs.mk tests/suites.mk tests/full.mk tests/lints.mk bench/benchmarks.mk configs/release/release.mk

.DEFAULT_GOAL := help
# Each target with a description is a command, and not a file. Old versions of make allow no number sign in a function.
HASH := \#
.PHONY: $(shell sed -n 's/^\([a-z-]*\):.* $(HASH)$(HASH) .*/\1/p' $(MAKEFILE_LIST))

help: ## list the targets
	@awk -F ':.* ## ' 'FNR == 1 { print FILENAME } /^[a-z-]+:.* ## / { printf "  %-20s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# Here and in `test`, one job installs packages while the other compiles.
demo: ## build, start a cluster in one process and run the OCR pipeline on an image; OPTIMIZED=1 builds as pip does
	@$(CHECK_TOOLS)
	@$(PYTHON) examples/ocr/demo.py --check-port $(DEMO_ARGS)
ifeq ($(filter-out 0,$(OPTIMIZED)),)
	@$(MAKE) --no-print-directory --silent --jobs=2 $(WHEEL_DEV)
	@echo '== this build is not optimized, so its latencies are too high: use `make demo OPTIMIZED=1` to measure them'
else
	@$(MAKE) --no-print-directory $(VENV)/.demo install-wheel
endif
	@exec $(BIN)/python examples/ocr/demo.py $(DEMO_ARGS)

demo-models: $(if $(shell command -v llama-server 2>/dev/null),,$(LLAMA)/.installed) $(MODELS)/.wheel ## serve five real models on two declared GPUs for ten minutes
	@cd examples && PATH="$$PATH:$(CURDIR)/$(LLAMA)/bin" \
	  exec ../$(MODELS)/bin/python -m many_models.demo --data-dir ../target/many-models $(DEMO_ARGS)

test: ## run the main tests
	@$(CHECK_TOOLS)
	@$(MAKE) --no-print-directory --silent --jobs=2 $(VENV)/.test build-tests
ifdef MACOS
	@echo "== leaving out test-tensors and the tests in tests/support/skips/linux_only.txt, which need Linux"
# By default, a process may open 256 files, and the temporary directory is behind a link and too long for sockets.
	@ulimit -Sn 10240; TMPDIR=/private/tmp $(MAKE) --no-print-directory test-python test-rust
else
	@$(MAKE) --no-print-directory test-python test-rust test-tensors
endif

verify: ## lint and test one component, for example with DIR=gateway or DIR=python-worker
	@test -f "$(DIR)/src/lib.rs" || { echo "DIR=$(DIR) is not a component: use one of" $(COMPONENTS) >&2; exit 1; }
ifeq ($(abspath $(DIR)),$(abspath python-worker))
	@$(MAKE) --no-print-directory check-python check-rust test-python-quick
else
	@$(MAKE) --no-print-directory check-rust test-rust PACKAGE=$$(sed -n 's/^name = "\(.*\)"/\1/p' "$(DIR)/Cargo.toml" | head -n 1)
endif

check: check-python check-rust check-rustdoc check-dependencies check-web ## run all lints

wheel: $(VENV)/.build ## build an optimized wheel for this machine in dist/
	@rm -f dist/*.whl
	@echo "== building the wheel (the first build takes 5 to 15 minutes on two cores)"
	$(BIN)/maturin build --release --locked -m python-worker/Cargo.toml --out dist

install-wheel: wheel ## install that wheel in .venv
	@rm -rf target/wheel-dev
	$(BIN)/pip install --quiet --force-reinstall --no-deps dist/*.whl

wheel-dev: $(VENV)/.test $(WHEEL_DEV) ## build a wheel without optimizations, and install it in .venv

# With a test among the targets, Cargo selects the same features as for all tests, and compiles nothing twice.
programs: ## build the four programs without optimizations in target/debug
	$(CARGO) build --workspace --bins --test architecture

dashboards: $(VENV)/.test ## generate configs/grafana/dashboards, and copy them and the alerts to the Helm chart
	$(BIN)/python configs/grafana/generate
	rm -rf configs/helm/mosec/files/dashboards configs/helm/mosec/files/rules
	cp -r configs/grafana/dashboards configs/prometheus/rules configs/helm/mosec/files

clean: ## remove all build output
	rm -rf target dist $(VENV) web/node_modules
