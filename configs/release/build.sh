#!/bin/sh
# Builds the files of a release. `make release` calls it with the tools on the PATH.
#
#   configs/release/build.sh DIR
set -eu
out=$1

# The programs print their commit, so they must contain nothing else.
changes=$(git status --porcelain)
if [ -n "$changes" ]; then
  printf 'a release is built from a commit: commit or remove these changes\n%s\n' "$changes" >&2
  exit 1
fi
# The dates in archives and SBOMs.
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH

rm -rf "$out"
# The Rust of requirements/rust.conda is older than Cargo.toml asks for.
for processor in x86_64 aarch64; do
  echo "== building the wheel for $processor with $(rustc --version)"
  maturin build --release --locked --ignore-rust-version --zig --compatibility manylinux2014 --auditwheel check \
    --target "$processor-unknown-linux-gnu" --target-dir target/manylinux --out "$out"
done
configs/release/sdist.sh "$out"
python configs/release/sbom.py "$out"/*.whl

# This file is written last, so it exists only if the release is complete.
cd "$out"
sums=$(sha256sum -- *)
echo "$sums" | tee SHA256SUMS
