#!/bin/sh
# Installs the Debian packages in its arguments in the image of the agents, and Python and pip if the base image lacks them.
set -eu
install_packages() {
  if ! command -v apt-get >/dev/null; then
    echo "cannot install $*, because AGENT_IMAGE has no apt-get: add them to that image, or use one with Debian or Ubuntu" >&2
    exit 1
  fi
  apt-get update
  DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@"
  rm -rf /var/lib/apt/lists/*
}

# CUDA images have no Python. Triton needs its headers.
command -v python3 >/dev/null || set -- "$@" python3 python3-dev python3-pip
[ $# = 0 ] || install_packages "$@"
if ! python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
  echo "AGENT_IMAGE has $(python3 --version), but agents need 3.11 or later: use an image with Ubuntu 24.04, Debian 12 or later" >&2
  exit 1
fi
# Environments of uv have no pip, and Debian's Python has no ensurepip.
python3 -c 'import pip' 2>/dev/null || python3 -m ensurepip 2>/dev/null || install_packages python3-pip
