#!/bin/sh
# Keeps the cluster usable without a `docker-compose up`, which Docker does not run when the host boots. Renews identities
# every day. At its start and after a jump of the clock, it also creates tokens for agents and gateways, whose certificates may
# then be out of date.
set -u
scripts=$(dirname "$0")
hour=3600
# The directory with the volumes. Tests set another one.
cluster=${CLUSTER_DIR:-/cluster}
# The owners of these identities cannot renew them once they have expired.
renew_identities() {
  for identity in "$cluster/admin" "$cluster/control-3/identity" "$cluster/console/identity"; do
    [ ! -e "$identity/cert.pem" ] ||
      mosectl ca renew --dir "$cluster/control-1/ca" "$identity" ||
      mosectl ca renew --dir "$cluster/control-2/ca" "$identity"
  done
}
trap 'exit 0' TERM INT
last_seen=0 renewed=0
while :; do
  now=$(date +%s)
  if [ $((now - last_seen)) -gt $hour ] || [ $((last_seen - now)) -gt $hour ]; then
    renewed=0 needs_tokens=1
  fi
  last_seen=$now
  if [ $((now - renewed)) -gt $((24 * hour)) ]; then
    renew_identities
    renewed=$now
    # Until the admin connects, the cluster warns that its earlier certificate expires.
    [ -n "${needs_tokens:-}" ] || mosectl status >/dev/null 2>&1
  fi
  # Unlike a command in the foreground, `wait` lets the trap run at once.
  if [ -n "${needs_tokens:-}" ]; then
    RETRIES=1 sh "$scripts/tokens.sh" &
    wait $! && needs_tokens=
  fi
  sleep 5 &
  wait $!
done
