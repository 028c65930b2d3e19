#!/bin/sh
# Makes sure that the program in the argument is the micromamba of micromamba.sha256.
set -eu
program=$1
is_known() { grep "^$(sha256sum "$program" | cut -c-64) " "$(dirname "$0")/micromamba.sha256"; }
is_known && exit
# The tag of an image can move to a later build. The package cache has the pinned one as it was published.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
HOME=$work CONDA_PKGS_DIRS=$work/packages "$program" create --yes --no-deps --override-channels --channel conda-forge \
  --prefix "$work/prefix" micromamba=2.9.0=0
install "$(find "$work/packages" -path '*/bin/micromamba')" "$program"
is_known || { echo "the hash of micromamba is not in configs/docker/micromamba.sha256: check your mirror of conda-forge" >&2; exit 1; }
