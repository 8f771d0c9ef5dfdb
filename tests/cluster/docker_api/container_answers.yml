# Recorded from Docker 20.10.24+dfsg1 by container_probes.py.
defaults:
  id; echo $$ $HOME; pwd; umask:
  - uid=0(root) gid=0(root) groups=0(root)
  - 1 /root
  - /
  - '0022'
  grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/self/status:
  - "CapInh:\t0000000000000000"
  - "CapPrm:\t00000000a80425fb"
  - "CapEff:\t00000000a80425fb"
  - "CapBnd:\t00000000a80425fb"
  - "CapAmb:\t0000000000000000"
  - "NoNewPrivs:\t0"
  - "Seccomp:\t2"
  cat; echo reopened >/dev/stdout:
  - reopened
  ls -d /.dockerenv /sys/fs/cgroup; readlink /etc/mtab:
  - /.dockerenv
  - /sys/fs/cgroup
  - /proc/mounts
  df -k /dev/shm | awk 'END {print $2}':
  - '65536'
  grep -cE "/containers/$HOSTNAME[0-9a-f]{52}/hostname " /proc/self/mountinfo:
  - '1'
  mknod /dev/tunnel c 10 200; cat /dev/tunnel 2>&1 | grep -c 'not permitted':
  - '0'
  mknod /dev/other c 240 0; cat /dev/other 2>&1 | grep -c 'not permitted':
  - '1'
options:
  id; echo ${A-unset} $B $C $HOME; pwd:
  - uid=33(www-data) gid=33(www-data) groups=33(www-data),77,65534(nogroup)
  - unset spec image /var/www
  - /new/place
  grep CapEff /proc/self/status:
  - "CapEff:\t0000000000000000"
  hostname; cat /etc/hostname; grep -c ' mx$' /etc/hosts; grep payments /etc/hosts:
  - mx.example.test
  - mx.example.test
  - '1'
  - "192.0.2.7\tpayments"
  touch /tmp/file /file:
  - 'touch: /file: Read-only file system'
  cat /proc/sys/net/ipv4/ip_default_ttl; ulimit -Sn; ulimit -Hn:
  - '44'
  - '100'
  - '200'
capabilities:
  id -G:
  - '8'
  grep ^Cap /proc/self/status:
  - "CapInh:\t0000000000000000"
  - "CapPrm:\t0000000000000001"
  - "CapEff:\t0000000000000001"
  - "CapBnd:\t0000000000000001"
  - "CapAmb:\t0000000000000000"
mounts:
  cut -d' ' -f5 /proc/self/mountinfo | grep -vE '^/(dev|proc|sys)' | sort -u:
  - /
  - /absent/folder
  - /etc/hostname
  - /etc/hosts
  - /etc/resolv.conf
  - /memory
  - /relative
  - /run
  - /run/lock
  - /twice
  - /usr/sbin
  - /usr/share/zoneinfo/UTC
  tail -qn1 /etc/hosts /etc/resolv.conf /etc/localtime:
  - guest:x:4321:4321::/home/guest:/bin/sh
  - guest:x:4321:4321::/home/guest:/bin/sh
  - guest:x:4321:4321::/home/guest:/bin/sh
  stat -c %a /absent; stat -fc %T /memory; ls /usr/sbin:
  - '755'
  - tmpfs
mounted-users:
  echo $HOME:
  - /home/guest
mounted-program:
  output:
  - script
path-search:
  output:
  - found
dotted-program:
  output:
  - script
exec:
  id -G; echo $HOME:
  - 33 77
  - /settings
  (while kill -0 $$; do :; done 2>&-; sleep 0.1; echo child) & echo parent:
  - parent
  - child
