#!/bin/sh
# Gives the console the identity of a viewer, unless the cluster accepts the one that it has. It comes from the members,
# because the volume `ca` is out of date after `mosectl ca rotate`.
set -u
umask 077
identity=/etc/mosec/identity
log_in() {
  mosectl status >/dev/null || return
  mosectl status --identity $identity >/dev/null 2>&1 && return
  token=$(mosectl token create --role viewer --name mosec-console --ttl 5m) || return
  MOSEC_JOIN_TOKEN=$token mosectl login --identity $identity --replace
}
# The cluster works without a console, so this must not fail `up`.
log_in || log_in || echo "warning: cannot check or create the identity of the console: run \`docker-compose up -d\` again" >&2
