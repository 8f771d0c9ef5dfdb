# uninstall.sh: removes flota's package and state from a machine that is in no swarm. Prints the kept volumes.
set -u
fail() { echo "$*" >&2; exit 1; }
state=/var/lib/flota
log=/var/log/flota-install.log
[ ! -e "$state/node.json" ] || fail "it is in a swarm: run flota swarm leave there"
# apt refuses to work after an interruption of dpkg.
[ -z "$(ls /var/lib/dpkg/updates)" ] \
  || DEBIAN_FRONTEND=noninteractive dpkg --force-confdef --force-confold --configure -a >"$log" 2>&1
if dpkg-query --show flota >/dev/null 2>&1; then
  DEBIAN_FRONTEND=noninteractive apt-get purge -qy -o DPkg::Lock::Timeout=300 flota >"$log" 2>&1 \
    || fail "apt failed: $(grep -m 1 '^E: ' "$log") (all of it: $log)"
fi
grep -q " /run/flota[ /]" /proc/self/mounts || rm -rf --one-file-system /run/flota
[ -d "$state" ] || exit 0
# Refuse if anything is mounted below the state directory: rm would descend into it and delete unrelated files.
mounted=$(grep -o " $(realpath "$state")/[^ ]*" /proc/self/mounts | grep -v "^ $(realpath "$state")/volumes\(/\|$\)" | head -n 1)
[ -z "$mounted" ] || fail "flota is removed, but its files stay, as$mounted is mounted: unmount it, and run this again"
find "$state/" -mindepth 1 -maxdepth 1 ! -name volumes -exec rm -rf --one-file-system {} + || exit
# Local snapshots are copies of the volumes, which only a running flota would delete.
rm -rf --one-file-system "$state"/volumes/.backup-* "$state/volumes/.shadows" || exit
ls "$state/volumes" 2>/dev/null
rmdir "$state/volumes" "$state" 2>/dev/null
exit 0
