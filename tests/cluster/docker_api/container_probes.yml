# Services whose view from inside is compared with Docker's (container_probes.py).
#   image, spec  the image's configuration, and the ContainerSpec
#   configs      the targets of a config that holds a script
#   shell        lines that the main process runs; without them, its whole output is the answer
#   exec         [user, line] to run in the container
defaults:
  shell:
    - id; echo $$ $HOME; pwd; umask
    - grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/self/status
    - cat; echo reopened >/dev/stdout
    - ls -d /.dockerenv /sys/fs/cgroup; readlink /etc/mtab
    - df -k /dev/shm | awk 'END {print $2}'
    - grep -cE "/containers/$HOSTNAME[0-9a-f]{52}/hostname " /proc/self/mountinfo
    - mknod /dev/tunnel c 10 200; cat /dev/tunnel 2>&1 | grep -c 'not permitted'
    - mknod /dev/other c 240 0; cat /dev/other 2>&1 | grep -c 'not permitted'
options:
  image: {Env: [A=image, B=image, C=image], User: www-data, WorkingDir: /new/place}
  spec:
    Env: [A, B=spec, HOME=]
    Groups: [nogroup, "77"]
    Hostname: mx.example.test
    Hosts: [192.0.2.7 payments]
    ReadOnly: true
    Sysctls: {net.ipv4.ip_default_ttl: "44"}
    Ulimits: [{Name: nofile, Soft: 100, Hard: 200}]
    Mounts: [{Type: tmpfs, Target: /tmp}]
  shell:
    - id; echo ${A-unset} $B $C $HOME; pwd
    - grep CapEff /proc/self/status
    - hostname; cat /etc/hostname; grep -c ' mx$' /etc/hosts; grep payments /etc/hosts
    - touch /tmp/file /file
    - cat /proc/sys/net/ipv4/ip_default_ttl; ulimit -Sn; ulimit -Hn
capabilities:
  spec: {CapabilityDrop: [ALL], CapabilityAdd: [CAP_CHOWN], User: "0:8"}
  shell: [id -G, grep ^Cap /proc/self/status]
mounts:
  image: {Volumes: {relative: {}, /twice: {}, /twice/: {}}}
  spec:
    Mounts:
      - {Type: tmpfs, Target: /run}
      - {Type: tmpfs, Target: /var/lock}
      - {Type: volume, Target: /dangling}
      - {Type: volume, Target: /usr/sbin, VolumeOptions: {NoCopy: true}}
      - {Type: volume, Target: /memory, VolumeOptions: {DriverConfig: {Name: local, Options: {type: tmpfs, device: tmpfs}}}}
  configs: [/etc/hosts, /etc/resolv.conf, /etc/localtime]
  shell:
    - cut -d' ' -f5 /proc/self/mountinfo | grep -vE '^/(dev|proc|sys)' | sort -u
    - tail -qn1 /etc/hosts /etc/resolv.conf /etc/localtime
    - stat -c %a /absent; stat -fc %T /memory; ls /usr/sbin
mounted-users:
  spec: {User: "4321"}
  configs: [/etc/passwd]
  shell: [echo $HOME]
mounted-program:
  image: {Entrypoint: [""], Cmd: ./start, WorkingDir: /app}
  configs: [/app/start]
path-search:
  image: {Entrypoint: ["false"], Env: ["PATH=/app:/bin:/usr/bin"]}
  spec: {Command: [""], Args: [echo, found]}
dotted-program:
  image: {Env: [PATH=/app], Cmd: [.hidden]}
exec:
  image: {Env: [HOME=/settings]}
  spec:
    Args: [sleep, "1000"]
    StopSignal: KILL
    Groups: ["77"]
    Healthcheck: {Test: [CMD-SHELL, "true", ignored], Interval: 500000000}
  exec:
    - [www-data, id -G; echo $HOME]
    - ["", "(while kill -0 $$; do :; done 2>&-; sleep 0.1; echo child) & echo parent"]
