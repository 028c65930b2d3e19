#!/bin/sh
# Names everything that `make demo` or `make test` needs and this machine lacks. The argument is the target.
set -u
python=${PYTHON:-python3}
status=0

# Reports $1 with the advice $2, unless the command in the other arguments succeeds.
need() {
  message="\`make $target\` needs $1: $2"
  shift 2
  "$@" >/dev/null 2>&1 && return
  echo "$message" >&2
  status=1
  return 1
}

has_rust() {
  # shellcheck disable=SC2086 # CARGO may have arguments, such as a toolchain.
  version=$(${CARGO:-cargo} --version) && printf '%s\n' "cargo $rust" "$version" | sort -C -V
}

has_packages() {
  [ "${macos%%.*}" -ge 15 ] && [ "$(uname -m)" = arm64 ]
}

target=$1
macos=$(sw_vers -productVersion 2>/dev/null)
[ -z "$macos" ] || need "macOS 15 or later on Apple silicon, for the wheels of OpenCV and ONNX Runtime" \
  "on this Mac, use \`pip install .\` and follow docs/guides/get-started.md" has_packages
rust=$(sed -n 's/^rust-version = "\(.*\)".*/\1/p' Cargo.toml)
need "Rust $rust or later" "install it from https://rustup.rs, or run \`rustup update\`" has_rust
need "a C compiler" "install one (Debian: build-essential, macOS: xcode-select --install)" cc -E -include stdio.h -x c /dev/null
if need "Python 3.11 or later" "install it as $python, or add PYTHON=PROGRAM" \
  "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
  [ -e .venv/bin/pip ] || need "Python's venv module" "install it (Debian: python3-venv)" "$python" -c 'import ensurepip, venv'
  [ "$target" != demo ] || [ -n "$macos" ] || need "libGL and GLib for OpenCV" "install them (Debian: libgl1 libglib2.0-0)" \
    "$python" -c 'from ctypes import CDLL; CDLL("libGL.so.1"); CDLL("libglib-2.0.so.0")'
fi
if [ "$target" = test ]; then
  for program in git curl openssl; do
    need $program "install the package of that name" command -v $program
  done
fi
exit $status
