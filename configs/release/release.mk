# Builds and tests the files of a release. docs/guides/releases.md explains them.

# Targets of the Dockerfile that `make images` builds, their names, and other options of `docker build`.
IMAGES ?= control-plane gateway agent mosectl
IMAGE_PREFIX ?= mosec/
IMAGE_TAG ?= $(shell sed -n 's/^version = "\(.*\)"$$/\1/p' Cargo.toml)
IMAGE_ARGS ?=
SYSTEMS := $(patsubst %,target/systems/%/.installed,x86_64-3.11 x86_64-3.12 x86_64-3.13 x86_64-3.14 aarch64-3.12)

# Rust comes from conda-forge if the installed one lacks one of the processors.
release: target/release-venv/.installed ## build wheels for x86-64 and aarch64, SBOMs, the source distribution and checksums in dist/release
	@configs/release/has-rust.sh || $(MAKE) --no-print-directory target/rust-env/.installed
	@configs/release/has-rust.sh || PATH="$(CURDIR)/target/rust-env/bin:$$PATH"; \
	  PATH="$(CURDIR)/target/release-venv/bin:$$PATH" configs/release/build.sh dist/release

sdist: $(VENV)/.build ## pack the files that Git tracks as a source distribution in dist/
	PATH="$(abspath $(BIN)):$$PATH" configs/release/sdist.sh dist

images: ## build the container images with Docker; IMAGE_PREFIX and IMAGE_TAG set their names
	set -e; for image in $(IMAGES); do \
	  docker build --target $$image --tag $(IMAGE_PREFIX)$$image:$(IMAGE_TAG) \
	    --build-arg MOSEC_COMMIT=$$(git rev-parse --short=8 HEAD) $(IMAGE_ARGS) .; done

image-files: wheel-dev programs ## copy the programs and the wheel without optimizations to dist/image, for the images of tests
	@rm -rf dist/image && mkdir -p dist/image && cp target/wheel-dev/*.whl dist/image/
	@$(BIN)/$(PIP_INSTALL) --require-hashes --no-compile -r requirements/s3.txt --target dist/image/s3
	@for program in mosectl mosec-gateway mosec-node-agent mosec-control-plane; do \
	  strip -o dist/image/$$program target/debug/$$program; done

test-wheels: dist/release/SHA256SUMS target/release-venv/.installed target/sandbox-env/.installed $(SYSTEMS) ## test the result of `make release` with glibc 2.17, each Python and QEMU
	target/release-venv/bin/$(PYTEST) -rsP tests/environments/wheels

try-wheel: ## install WHEEL=FILE in a temporary environment of PYTHON, and serve with it
	@test -f "$(WHEEL)" || { echo "WHEEL=$(WHEEL) is not a file: pass a wheel of \`make release\`" >&2; exit 1; }
	$(PYTHON) tests/environments/wheels/install.py "$(WHEEL)"

test-gpu: $(if $(WHEEL),,wheel) ## test on NVIDIA GPUs, and write target/gpu-report.md: PYTHON=/python/with/pytorch [WHEEL=FILE] [GPU_ARGS=--offline]
	@test -z "$(WHEEL)" || test -f "$(WHEEL)" || { echo "WHEEL=$(WHEEL) is not a file: pass the result of \`make wheel\`" >&2; exit 1; }
	@$(PYTHON) -m venv --clear --without-pip target/gpu-venv
	@$(PYTHON) -c 'import sys; print(*sys.path[1:], sep="\n")' >"$$(echo target/gpu-venv/lib/*/site-packages)/host.pth"
	@target/gpu-venv/bin/python -m $(PIP_INSTALL) --no-index --ignore-installed $(if $(WHEEL),"$(WHEEL)",dist/*.whl)
	@PYTHONPATH=$(CURDIR)/tests/support target/gpu-venv/bin/python tests/environments/gpu/check.py $(GPU_ARGS)

dist/release/SHA256SUMS:
	@echo "dist/release has no complete release: run \`make release\` first" >&2; exit 1
