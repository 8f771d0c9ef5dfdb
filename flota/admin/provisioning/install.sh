# install.sh FILE SHA256: installs the package that was uploaded as FILE.part, and keeps it as FILE.
set -u
fail() { echo "$*" >&2; exit 1; }
file=$1
# Take a lock: this script continues after the user interrupts the command, and may still be running on a retry.
exec 9<"${file%/*}"
flock 9
[ "$(sha256sum <"$file.part" | cut -c1-64)" = "$2" ] || { rm -f "$file.part"; fail "the package arrived damaged"; }
# Use a temporary name until the package is installed: the next run assumes that a stored package is installed.
new=${file%/*}/new.deb
mv "$file.part" "$new"

# needrestart, which Ubuntu has, would restart other services.
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
log=/var/log/flota-install.log
apt_get() {
  tries=0
  # On a fresh machine, automatic updates often hold apt's lock.
  until apt-get -o DPkg::Lock::Timeout=300 "$@" >"$log" 2>&1 9<&-; do
    grep -q "Could not get lock" "$log" && [ $tries -lt 60 ] || return 1
    tries=$((tries + 1)); sleep 5
  done
}
# Without apparmor_parser, containers would run unconfined on a kernel with AppArmor.
[ "$(cat /sys/module/apparmor/parameters/enabled 2>/dev/null)" = Y ] && ! command -v apparmor_parser >/dev/null \
  && also=apparmor || also=
# apt refuses to work after a power failure in the midst of an installation.
[ -z "$(ls /var/lib/dpkg/updates)" ] || dpkg --force-confdef --force-confold --configure -a >"$log" 2>&1 9<&-
# Ignore a failure: the failing package source may not be needed.
apt_get update -q
apt_get install -qy --no-install-recommends --no-remove --allow-downgrades --reinstall \
  -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold "$new" $also \
  || { rm -f "$new"; fail "apt failed: $(grep -E -m 2 '^E: |Depends: ' "$log" | tr -s ' \n' ' ')(all of it: $log)"; }
flota info >/dev/null 2>>"$log" \
  || fail "flota is installed, but its daemon does not answer: $(tail -n 1 "$log") (see journalctl -u flota)"
mv "$new" "$file"
