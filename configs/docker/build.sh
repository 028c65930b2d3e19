#!/bin/sh
# Builds or copies the programs, the wheel and the client for S3 that the images need.
#   build.sh source DIR      build them and write them to DIR
#   build.sh prebuilt DIR    copy them from dist/image to DIR
set -eu
artifacts=$1
out=$2
programs="mosectl mosec-gateway mosec-node-agent mosec-control-plane"
# Debian's slim image has no public authorities, which gateways need for a receiver of traces with HTTPS.
authorities=/etc/ssl/certs/ca-certificates.crt
mkdir -p "$out/certs"
[ ! -f "$authorities" ] || cp "$authorities" "$out/certs/"
case $artifacts in
  source)
    cargo build --release --locked -p mosec-programs -p mosec-gateway -p mosec-node-agent -p mosec-control-plane
    for program in $programs; do cp "target/release/$program" "$out/bin/"; done
    python3 -m venv /venv
    /venv/bin/pip install --quiet --no-cache-dir --no-deps --require-hashes -r requirements/build.txt
    /venv/bin/pip install --quiet --no-cache-dir --no-deps --require-hashes -r requirements/s3.txt --target "$out/s3"
    /venv/bin/maturin build --release --locked -m python-worker/Cargo.toml --out "$out/wheel"
    ;;
  prebuilt)
    for program in $programs; do
      [ -x "dist/image/$program" ] || { echo "dist/image/$program does not exist: run \`make image-files\` first" >&2; exit 1; }
      cp "dist/image/$program" "$out/bin/"
    done
    cp dist/image/*.whl "$out/wheel/"
    cp -R dist/image/s3 "$out/"
    ;;
  *)
    echo "ARTIFACTS: expected source or prebuilt, found $artifacts" >&2
    exit 1
    ;;
esac
