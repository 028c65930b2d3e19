#!/bin/sh
# Builds only the external dependencies of the workspace, so that Docker can cache them. Stubs replace the project's code.
set -eu
for manifest in Cargo.toml */Cargo.toml crates/*/Cargo.toml bench/*/Cargo.toml; do
  dir=$(dirname "$manifest")
  [ "$dir" = . ] && continue
  mkdir -p "$dir/src"
  [ -e "$dir/src/lib.rs" ] || : >"$dir/src/lib.rs"
done
for program in bench/axum control-plane crates/programs gateway node-agent; do
  echo 'fn main() {}' >"$program/src/main.rs"
done
# The targets of the package `tests` are not in src/. They are not built, either.
mkdir -p tests/support/harness tests/features/cluster tests/repository/architecture
: >tests/support/harness/lib.rs
: >tests/features/cluster/main.rs
: >tests/repository/architecture/main.rs
cargo build --release --locked -p mosec-programs -p mosec-gateway -p mosec-node-agent -p mosec-control-plane
# Delete the stubs' build output. Otherwise Cargo considers it newer than the code that is copied over the stubs.
for manifest in */Cargo.toml crates/*/Cargo.toml; do
  cargo clean --release -p "$(sed -n 's/^name = "\(.*\)"/\1/p' "$manifest" | head -n 1)"
done
