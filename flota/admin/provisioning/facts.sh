# facts.sh [HOST PORT]…: prints the facts that `flota node add` checks, one name and value per line. Changes nothing.
# The arguments are the managers to probe. Needs only the programs of a minimal Debian.
say() { sed "s/^/$1 /"; }
# Wait for an interrupted `setup --uninstall`, which continues by itself.
(flock 9) 2>/dev/null 9</run/flota-uninstall.lock
uname -n | say hostname
[ ! -e /var/lib/flota/node.json ] || echo member yes
(. /etc/os-release && echo "$ID $VERSION_ID" | say system && echo "$PRETTY_NAME" | say system_name) 2>/dev/null
[ ! -e /etc/rpi-issue ] || echo variant Raspberry Pi OS
command -v apt-get >/dev/null || echo lacks apt
# This prints "glibc 2.36".
getconf GNU_LIBC_VERSION 2>/dev/null
[ ! -e /sys/fs/cgroup/cgroup.controllers ] || grep -qw memory /sys/fs/cgroup/cgroup.controllers || echo lacks memory
[ ! -d /run/systemd/system ] || echo systemd yes
dpkg --print-architecture 2>/dev/null | say architecture
dpkg-query --show --showformat='${db:Status-Status} ${Version}\n' flota 2>/dev/null | sed -n 's/^installed /installed /p'
dpkg-query --show --showformat='${db:Status-Want}\n' flota 2>/dev/null | say selection
sha256sum /var/lib/flota/upgrade/packages/*.deb 2>/dev/null | cut -c1-64 | say kept
df -Pk /usr/lib /var/lib 2>/dev/null | tail -n +2 | while read -r _ _ _ free _; do echo "free $free"; done
for table in tcp tcp6 udp udp6; do
  tail -n +2 "/proc/net/$table" 2>/dev/null | while read -r _ local _ state _; do
    case "$table $state" in tcp*" 0A"|udp*" 07") echo "listens ${table%6} ${local##*:}" ;; esac
  done
done
ls /sys/class/net 2>/dev/null | say interface
ls /var/lib/flota/containers 2>/dev/null | grep -v '\.' | say container
# Leaving the swarm turns the files in an image's VOLUME into a named volume.
ls -d /var/lib/flota/volumes/* /var/lib/flota/tasks/*/volumes 2>/dev/null | head -n 1 | say volume
journals=$(ls /var/lib/flota/take-overs/*.json 2>/dev/null)
if [ -n "$journals" ] && command -v docker >/dev/null; then
  grep -lE '"phase": *"(deploying|done)"' $journals | sed 's,.*/,,; s/\.json$//' | say taken_over
  # A call would start a stopped Docker through its socket unit, so its files answer instead.
  if [ -e /run/docker.pid ] && containers=$(timeout 30 docker -H unix:///run/docker.sock ps -a \
    --format '{{.Label "com.docker.compose.project"}} {{.Networks}}'); then
    echo "$containers" | grep '[ ,]taken-over-by-flota\(,\|$\)' | cut -d' ' -f1
  else
    docker_root=$(sed -n 's/.*"data-root" *: *"\([^"]*\)".*/\1/p' /etc/docker/daemon.json)
    grep -h '"taken-over-by-flota":' "${docker_root:-/var/lib/docker}"/containers/*/config.v2.json \
      | sed -n 's/.*"com.docker.compose.project":"\([^"]*\)".*/\1/p'
  fi 2>/dev/null | say guarded
fi
ls /var/backups/flota/*-before-uninstall 2>/dev/null | tail -n 1 | say uninstall_backup
ip -oneline address 2>/dev/null | while read -r _ _ _ address _; do echo "range $address"; done
ip -oneline address show up scope global 2>/dev/null | grep -vE ' (temporary|deprecated|tentative|dadfailed) ' \
  | while read -r _ device _ address _; do echo "address $device ${address%/*}"; done
for version in 4 6; do
  ip -oneline -$version route show default 2>/dev/null | grep -o ' dev [^ ]*' | sed "s/ dev /default_route $version /"
done
{ ip -oneline -4 route show table all type unicast; ip -oneline -6 route show table all type unicast; } 2>/dev/null \
  | head -n 20000 | cut -d' ' -f1 | say range
! command -v flota >/dev/null || timeout 60 flota info --format '{{json .Swarm}}' 2>/dev/null | say swarm
while [ $# -ge 2 ]; do
  (timeout 10 bash -c 'exec 3<>"/dev/tcp/$0/$1"' "$1" "$2" 2>/dev/null && echo "reaches $1 $2") &
  shift 2
done
wait
