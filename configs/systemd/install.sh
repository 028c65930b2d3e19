#!/bin/sh
# Installs the daemons on this host as services of systemd. Run it as root: sh install.sh [WHEEL]
#
# It installs WHEEL in /opt/mosec, with the interpreter $PYTHON or python3. It moves the settings and keys beside this
# script to /etc/mosec, and starts each daemon that has settings there. Daemons that already run are not restarted.
set -eu
umask 022
here=$(dirname "$0")

fail() {
    echo "error: $1" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || fail "this script needs root: run it with sudo"
[ -d /run/systemd/system ] || fail "systemd does not run on this host"
[ $# -le 1 ] || fail "expected one wheel, found $*"
[ $# = 0 ] || [ -f "$1" ] || fail "there is no file $1"
[ $# = 1 ] || [ -x /opt/mosec/bin/mosectl ] || fail "/opt/mosec has no installation: pass the wheel of mosec-cluster"

files="identity ca secrets.key agent gateway control-plane.env node-agent.env gateway.env"
if [ "$here" -ef /etc/mosec ]; then files=; fi
for name in $files; do
    if [ -e "$here/$name" ] && [ -e "/etc/mosec/$name" ]; then
        fail "/etc/mosec/$name already exists: remove $here/$name to keep it, or move it away to replace it"
    fi
done

if [ $# = 1 ]; then
    if [ ! -x /opt/mosec/bin/pip ]; then
        python=${PYTHON:-python3}
        "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
            fail "$python is not Python 3.11 or later: choose an interpreter with PYTHON=/usr/bin/python3.12"
        "$python" -m venv /opt/mosec || fail "$python cannot create /opt/mosec: on Debian and Ubuntu, install python3-venv"
    fi
    # The first command also replaces another build with the same version. The second one adds the dependencies.
    /opt/mosec/bin/pip install --quiet --force-reinstall --no-deps "$1"
    /opt/mosec/bin/pip install --quiet "$1"
    # A host may have no access to a package index.
    /opt/mosec/bin/pip install --quiet --disable-pip-version-check --retries 0 "${1}[s3]" 2>/dev/null ||
        echo "warning: model files in S3 need another package: run /opt/mosec/bin/pip install botocore" >&2
fi

install -d -m 755 -o root -g root /etc/mosec
for name in $files; do
    if [ -e "$here/$name" ]; then
        # Unlike `mv`, a copy gets the SELinux label of its new directory.
        (umask 077 && cp -R "$here/$name" /etc/mosec/)
        rm -r "${here:?}/$name"
    fi
done

# While the agent hides a path in /etc, its workers cannot read the files that an update replaces there, such as
# ld.so.cache and resolv.conf. Its keys therefore move to /var/lib, and a link takes their place.
move_agent_identity() {
    link=/etc/mosec/agent target=/var/lib/mosec-agent-identity
    if [ ! -f /etc/mosec/node-agent.env ] || [ -L $link ] || mountpoint -q $link; then return 0; fi
    # Another tool manages keys that are links.
    if [ -d $link ] && [ -n "$(find $link -type l)" ]; then return 0; fi
    # An agent that runs would not hide the new directory.
    case $(systemctl show --value --property=ActiveState mosec-node-agent.service) in
        inactive | failed) ;;
        *) return 0 ;;
    esac
    # Only root can read the keys of an earlier installation.
    if [ -e $target ]; then mv $target "$(mktemp -d $target.old-XXXXXX)"; fi
    install -d -m 700 $link
    (umask 077 && cp -R $link $target)
    sync -f $target
    rm -r $link
    ln -s $target $link
}
move_agent_identity

# Each daemon has its own user, so that the code of a service cannot read the keys of a member or gateway.
units=
add_service() {
    user=mosec-$1 home=$2 identity=/etc/mosec/$3
    [ -f "/etc/mosec/$1.env" ] || return 0
    getent passwd "$user" >/dev/null ||
        useradd --system --user-group --no-create-home --home-dir "$home" --shell /usr/sbin/nologin "$user"
    install -d -m 700 "$identity"
    chown -R "$user:" "$identity/"
    chown "root:$user" "/etc/mosec/$1.env"
    # An agent's file may contain a join token, and workers have its group. Only systemd needs to read it.
    if [ "$1" = node-agent ]; then mode=600; else mode=640; fi
    chmod "$mode" "/etc/mosec/$1.env"
    install -m 644 "$here/$user.service" /etc/systemd/system/
    units="$units $user.service"
}
add_service control-plane /var/lib/mosec identity
add_service node-agent /var/cache/mosec-agent agent
add_service gateway /var/lib/mosec-gateway gateway

if [ -z "$units" ]; then
    echo "no daemon has settings in /etc/mosec: add them, and run this script again"
    exit 0
fi
if [ -f /etc/mosec/control-plane.env ] && [ -d /etc/mosec/ca ]; then
    chown -R mosec-control-plane: /etc/mosec/ca
fi
if [ -f /etc/mosec/control-plane.env ] && [ -f /etc/mosec/secrets.key ]; then
    chown mosec-control-plane: /etc/mosec/secrets.key
    chmod 600 /etc/mosec/secrets.key
fi
if [ -f /etc/mosec/node-agent.env ]; then
    # Some distributions allow only these groups to use GPUs.
    for group in video render; do
        if getent group "$group" >/dev/null; then usermod --append --groups "$group" mosec-node-agent; fi
    done
fi

systemctl daemon-reload
# shellcheck disable=SC2086
systemctl enable --quiet $units && systemctl start $units || fail "cannot start$units"
echo "started$units"
echo "to see their logs, run: journalctl -u 'mosec-*'"
