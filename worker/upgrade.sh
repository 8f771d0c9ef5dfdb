#!/bin/sh
# upgrade.sh DIRECTORY VERSION [FILE]: apt installs that release of flota, newer or older than what is there; from FILE
# if there is one.
#
# The package restarts the daemon, so this must not be the daemon's child: calls/upgrades.py has systemd run it. It
# leaves apt's words in DIRECTORY/log and apt's exit status in DIRECTORY/outcome, and holds DIRECTORY/lock meanwhile.
set -u
cd "$1" || exit
version=$2
exec 9>lock
flock -w 30 9 || exit
: >log

# needrestart, which Ubuntu has, would restart services that are nothing of ours.
export DEBIAN_FRONTEND=noninteractive LC_ALL=C NEEDRESTART_SUSPEND=1
again=
# After a power failure in the midst of an installation, apt refuses to work until dpkg has finished what it began.
[ -z "$(ls "${DPKG_ADMINDIR:-/var/lib/dpkg}/updates")" ] \
  || dpkg --force-confdef --force-confold --configure -a >log 2>&1 </dev/null 9>&-
# apt replaces a half-unpacked flota with no older one.
[ $# -lt 3 ] || [ "$(dpkg-query --show --showformat='${db:Status-Eflag}' flota)" != reinstreq ] \
  || { dpkg --unpack "$3" && apt-get install -qy --fix-broken --no-install-recommends --no-remove; } >log 2>&1 </dev/null 9>&-
# apt does nothing for a version that is installed already, and then nothing would restart the daemon.
[ "$(dpkg-query --show --showformat='${Version}' flota)" != "$version" ] || again=--reinstall
# A file's new dependencies come from Debian's sources, whose lists may be old.
[ $# -lt 3 ] || apt-get install -qs --no-install-recommends --allow-downgrades "$3" 2>&1 </dev/null 9>&- \
  | grep -q ' 0 newly installed' || apt-get update -q >log 2>&1 </dev/null 9>&-
# Keep changed configuration files.
apt-get install -qy --no-install-recommends --no-remove --allow-downgrades $again -o DPkg::Lock::Timeout=300 \
  -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold "${3:-flota=$version}" >log 2>&1 </dev/null 9>&-
echo $? >outcome.new && sync outcome.new && mv outcome.new outcome
