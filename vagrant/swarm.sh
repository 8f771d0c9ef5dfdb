#!/usr/bin/env bash
# swarm.sh KEY "MANAGER…" "WORKER…" [DEB]: form a swarm of the machines (USER@HOST) that runs these sources, or the
# package DEB. Run it as root on the first manager. It is idempotent: it adds missing nodes, and upgrades the others.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
read -ra managers <<<"$2"
read -ra workers <<<"${3:-}"
deb=${4:-$("$here/provision.sh" --build)}

install -d -m 700 /root/.ssh
install -m 600 "$1" /root/.ssh/nodes-key
# Recreated machines have new host keys.
rm -f /root/.ssh/nodes-hosts
cat >/etc/ssh/ssh_config.d/flota-nodes.conf <<CONFIG
Host $(printf '%s\n' "${managers[@]}" "${workers[@]}" | sed 's/.*@//' | xargs)
  IdentityFile /root/.ssh/nodes-key
  UserKnownHostsFile /root/.ssh/nodes-hosts
  StrictHostKeyChecking accept-new
CONFIG

was_node=$([ ! -e /var/lib/flota/node.json ] || echo yes)
# Install the package locally first, to get the `flota` command.
[ -n "$was_node" ] || "$here/provision.sh" --deb "$deb"
flota node add --init "${managers[0]}"
[ ${#managers[@]} = 1 ] || flota node add --manager "${managers[@]:1}"
[ ${#workers[@]} = 0 ] || flota node add "${workers[@]}"
# This machine is a manager: its commands need no SSH.
flota context use default >/dev/null
# Upgrade last: it fails while a node is down, and a recreated machine's node is down until the machine has joined.
[ -z "$was_node" ] || flota upgrade --package "$deb"
flota node ls
