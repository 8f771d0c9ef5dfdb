#!/bin/sh
# Usage: upgrade.sh DIRECTORY VERSION [FILE]
# Upgrades or downgrades flota to VERSION with apt, from the package FILE if one is given.
#
# The package restarts the daemon, so this script must not be the daemon's child: calls/upgrades.py has systemd run it.
# It writes apt's output to DIRECTORY/log and apt's exit status to DIRECTORY/outcome, and locks DIRECTORY/lock.
set -u
cd "$1" || exit
version=$2
exec 9>lock
flock -w 30 9 || exit
: >log

# Ubuntu's needrestart would restart unrelated services.
export DEBIAN_FRONTEND=noninteractive LC_ALL=C NEEDRESTART_SUSPEND=1
again=
# After a power failure during an installation, apt refuses to run until dpkg has finished that installation.
[ -z "$(ls "${DPKG_ADMINDIR:-/var/lib/dpkg}/updates")" ] \
  || dpkg --force-confdef --force-confold --configure -a >log 2>&1 </dev/null 9>&-
# apt cannot downgrade a half-unpacked package.
[ $# -lt 3 ] || [ "$(dpkg-query --show --showformat='${db:Status-Eflag}' flota)" != reinstreq ] \
  || { dpkg --unpack "$3" && apt-get install -qy --fix-broken --no-install-recommends --no-remove; } >log 2>&1 </dev/null 9>&-
# apt skips a version that is already installed, so the daemon would not be restarted.
[ "$(dpkg-query --show --showformat='${Version}' flota)" != "$version" ] || again=--reinstall
# New dependencies of FILE come from Debian's repositories, whose package lists may be stale.
[ $# -lt 3 ] || apt-get install -qs --no-install-recommends --allow-downgrades "$3" 2>&1 </dev/null 9>&- \
  | grep -q ' 0 newly installed' || apt-get update -q >log 2>&1 </dev/null 9>&-
# Keep changed configuration files.
apt-get install -qy --no-install-recommends --no-remove --allow-downgrades $again -o DPkg::Lock::Timeout=300 \
  -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold "${3:-flota=$version}" >log 2>&1 </dev/null 9>&-
echo $? >outcome.new && sync outcome.new && mv outcome.new outcome
