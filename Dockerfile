# Container images for a cluster. Targets: `control-plane`, `gateway`, `agent` and `mosectl`.
#
# Cargo.lock and requirements/build.txt pin the dependencies of the programs and the wheel. Base images are named by tag,
# and Debian packages are not pinned. For reproducible builds, pass base images by digest
# (`--build-arg DEBIAN_IMAGE=debian@sha256:...`).
#
# The file does not need BuildKit. AGENT_IMAGE may be a CUDA or PyTorch image. Its Python, or else that of its distribution,
# must be 3.11 or later. The NVIDIA container toolkit provides the driver.
ARG RUST_IMAGE=rust:1.100-slim-bookworm
ARG DEBIAN_IMAGE=debian:bookworm-slim
ARG AGENT_IMAGE=python:3.11-slim-bookworm
# configs/docker/micromamba.sh checks its program.
ARG MICROMAMBA_IMAGE=mambaorg/micromamba:2.9.0

FROM ${RUST_IMAGE} AS build
# `source` builds everything. `prebuilt` copies the programs and the wheel from dist/image (see `make image-files`).
ARG ARTIFACTS=source
WORKDIR /src
RUN mkdir -p /out/bin /out/wheel \
 && if [ "$ARTIFACTS" = source ]; then \
      apt-get update && apt-get install -y --no-install-recommends python3 python3-venv \
      && rm -rf /var/lib/apt/lists/*; \
    fi
# External dependencies have their own layer, which is rebuilt only if a Cargo.toml or Cargo.lock changes.
COPY configs/docker/dependencies.sh configs/docker/
COPY Cargo.toml Cargo.lock ./
COPY .cargo/config.toml .cargo/
COPY bench/axum/Cargo.toml bench/axum/
COPY crates/api/Cargo.toml crates/api/
COPY crates/bundle/Cargo.toml crates/bundle/
COPY crates/cli/Cargo.toml crates/cli/
COPY crates/client-tools/Cargo.toml crates/client-tools/
COPY crates/commit/Cargo.toml crates/commit/
COPY crates/dispatch/Cargo.toml crates/dispatch/
COPY crates/failures/Cargo.toml crates/failures/
COPY crates/files/Cargo.toml crates/files/
COPY crates/jobs/Cargo.toml crates/jobs/
COPY crates/link/Cargo.toml crates/link/
COPY crates/manifest/Cargo.toml crates/manifest/
COPY crates/os/Cargo.toml crates/os/
COPY crates/programs/Cargo.toml crates/programs/
COPY crates/provision/Cargo.toml crates/provision/
COPY crates/scheduler/Cargo.toml crates/scheduler/
COPY crates/shm-ring/Cargo.toml crates/shm-ring/
COPY crates/tasks/Cargo.toml crates/tasks/
COPY crates/telemetry/Cargo.toml crates/telemetry/
COPY crates/tls/Cargo.toml crates/tls/
COPY crates/types/Cargo.toml crates/types/
COPY control-plane/Cargo.toml control-plane/
COPY gateway/Cargo.toml gateway/
COPY mosectl/Cargo.toml mosectl/
COPY node-agent/Cargo.toml node-agent/
COPY python-worker/Cargo.toml python-worker/
COPY tests/Cargo.toml tests/
RUN [ "$ARTIFACTS" != source ] || sh configs/docker/dependencies.sh
COPY . .
# The commit that `--version` prints. docker-compose.yml takes it from the variable of the same name.
ARG MOSEC_COMMIT=
RUN sh configs/docker/build.sh "$ARTIFACTS" /out

FROM ${DEBIAN_IMAGE} AS base
COPY configs/docker/user.sh /usr/local/share/mosec/
RUN sh /usr/local/share/mosec/user.sh
STOPSIGNAL SIGTERM
USER mosec
WORKDIR /var/lib/mosec
COPY --from=build /out/certs/ /etc/ssl/certs/
COPY --from=build /out/bin/mosectl /usr/local/bin/

FROM base AS mosectl
# New volumes of docker-compose.yml inherit the owner and mode of these directories.
USER root
RUN mkdir -p /cluster/ca /cluster/admin /cluster/control-1 /cluster/control-2 /cluster/control-3 /cluster/console \
    /tokens/agent /tokens/gateway \
 && chown -R mosec: /cluster /tokens && chmod -R go= /cluster /tokens
USER mosec
COPY configs/compose/*.sh /usr/local/share/mosec/
ENTRYPOINT ["mosectl"]

FROM base AS control-plane
COPY --from=build /out/bin/mosec-control-plane /usr/local/bin/
EXPOSE 7400/tcp
ENTRYPOINT ["mosec-control-plane"]

FROM base AS gateway
COPY --from=build /out/bin/mosec-gateway /usr/local/bin/
EXPOSE 8000/tcp
ENTRYPOINT ["mosec-gateway"]

FROM ${MICROMAMBA_IMAGE} AS micromamba

FROM ${AGENT_IMAGE} AS agent
USER root
# Debian packages for services that do not bring their own with `conda`, such as "libgl1 libglib2.0-0" for OpenCV.
# docker-compose.gpu.yml adds g++ for Triton and `torch.compile`.
ARG AGENT_PACKAGES=
COPY configs/docker/packages.sh /usr/local/share/mosec/
RUN sh /usr/local/share/mosec/packages.sh $AGENT_PACKAGES
COPY configs/docker/user.sh configs/compose/tokens.sh /usr/local/share/mosec/
RUN sh /usr/local/share/mosec/user.sh && install -d -o mosec -g mosec -m 700 /tokens/agent /tokens/gateway
# Installs the `conda` packages of pipelines.
COPY --from=micromamba /bin/micromamba /usr/local/bin/
COPY configs/docker/micromamba.sh configs/docker/micromamba.sha256 /usr/local/share/mosec/
RUN sh /usr/local/share/mosec/micromamba.sh /usr/local/bin/micromamba
# Only the downloader of model files imports these packages.
COPY --from=build /out/s3/ /usr/local/share/mosec/s3/
COPY --from=build /out/wheel/ /tmp/wheel/
# Workers use the packages of this Python, such as PyTorch. The wheel has no dependencies, so it replaces none of them.
RUN PIP_BREAK_SYSTEM_PACKAGES=1 python3 -m pip install --no-cache-dir --no-index /tmp/wheel/*.whl && rm -rf /tmp/wheel
STOPSIGNAL SIGTERM
USER mosec
WORKDIR /var/lib/mosec
# Fails if only root can use the Python of the base image.
RUN mosec-node-agent --version
EXPOSE 7443/udp
EXPOSE 7443/tcp
ENTRYPOINT ["mosec-node-agent"]
