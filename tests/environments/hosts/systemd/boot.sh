#!/bin/sh
# Starts systemd on an empty host in memory: boot.sh ROOT NAME [DIRECTORY...]
# It must be the first process of new namespaces. The host can read /usr and each DIRECTORY of this machine.
set -eu
[ $$ = 1 ] || { echo "boot.sh needs new namespaces" >&2; exit 1; }
root=$1 name=$2
shift 2

mount -t tmpfs -o mode=755 host "$root"
cd "$root"
mkdir -p dev/pts dev/shm etc/systemd/system opt proc root run sys tmp var/cache var/lib var/log var/tmp old
chmod 1777 dev/shm tmp var/tmp
for directory in /usr "$@"; do
    mkdir -p ".$directory"
    mount --bind -o ro "$directory" ".$directory"
done
for link in bin sbin lib lib64; do ln -s "usr/$link" "$link"; done
mount --bind dev dev
for device in null zero full random urandom tty; do cp -a "/dev/$device" dev/; done
mount -t devpts -o newinstance devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 run run

cp -a /etc/alternatives /etc/ld.so.cache /etc/login.defs /etc/os-release etc/
echo "root:x:0:0::/root:/bin/sh" >etc/passwd
printf 'root:x:0:\nvideo:x:44:\n' >etc/group
echo "$name" >etc/hostname
echo "127.0.0.1 localhost $name" >etc/hosts

# The units of the distribution would change settings of the kernel, which all hosts share. Only the journal runs.
for directory in usr/lib/systemd/system usr/lib/systemd/system-generators; do mount -t tmpfs -o mode=755 units $directory; done
printf '[Journal]\nReadKMsg=no\nAudit=no\n' >etc/systemd/journald.conf
cd usr/lib/systemd/system
printf '[Unit]\nWants=systemd-journald.service\nAfter=systemd-journald.service\n' >sysinit.target
printf '[Unit]\nRequires=sysinit.target\nAfter=sysinit.target\n' | tee basic.target >multi-user.target
printf '[Unit]\nDefaultDependencies=no\n[Service]\nType=notify\nExecStart=/lib/systemd/systemd-journald\nStandardOutput=null\n' \
    >systemd-journald.service

cd "$root"
pivot_root . old
umount --lazy /old
exec env -i container=test /usr/bin/setpriv --bounding-set=-sys_boot,-sys_module,-sys_rawio,-sys_time \
    /lib/systemd/systemd --unit=multi-user.target
