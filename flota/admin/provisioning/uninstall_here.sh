# uninstall_here.sh SCRIPT GROUP [PACKAGE]…: leaves the swarm, runs the text of uninstall.sh, and removes the group and
# the packages. Prints the kept volumes.
set -eu
script=$1 group=$2
shift 2
# facts.sh waits for this lock: the script continues after the user interrupts the command.
lock=/run/flota-uninstall.lock
exec 9>"$lock" </dev/null
flock 9
trap 'rm -f "$lock"' EXIT
[ ! -e /var/lib/flota/node.json ] || flota swarm leave --force >/dev/null
sh -c "$script" 9>&-
[ $# = 0 ] || DEBIAN_FRONTEND=noninteractive apt-get remove -qy -o DPkg::Lock::Timeout=300 "$@" >/dev/null 9>&-
# groupdel refuses a group that is missing, or that is a user's primary group.
groupdel "$group" || true
rm -f /var/log/flota-install.log
