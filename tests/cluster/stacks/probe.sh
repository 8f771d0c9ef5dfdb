#!/bin/sh
# The program of the containers in test_like_compose.py. It prints lines of SUBJECT=VALUE.
# As `look ROUND NAME...`, it prints what the container sees. Under any other name, it is the main process.
SAVED=/dev/shm/probe

say() {
    subject=$1
    shift
    printf '%s=%s\n' "$subject" "$*"
}

# Prints each of the files that exists, on one line.
contents() {
    for file; do
        [ ! -f "$file" ] || say "content $file" "$(tr '\n\t' '| ' 2>/dev/null <"$file")"
    done 2>/dev/null
}

process() {
    say "$1 user" "$(id -u):$(id -g)"
    say "$1 groups" $(id -G | tr ' ' '\n' | sort -un)
    say "$1 folder" "$(pwd)"
    say "$1 umask" "$(umask)"
    say "$1 oom_score_adj" "$(cat /proc/$$/oom_score_adj)"
    tr '\n\0' '|\n' </proc/$$/environ | sed "s/^/$1 variable /"
    sed -En "s/^(Cap...|NoNewPrivs|Seccomp|Cpus_allowed_list):\t/$1 \1=/p" /proc/$$/status
    sed -En "s/^Max (.{22})(\S+) +(\S+).*/$1 limit \1=\2:\3/p" /proc/$$/limits
}

main() {
    mkdir -p $SAVED
    echo "$SERVICE" >$SAVED/index.html
    {
        say start "$(cat /proc/sys/kernel/random/uuid)"
        say arguments "$(printf '[%s]' "$0" "$@")"
        say "has init" $(($$ != 1))
        say terminal "$TERMINAL"
        process main
    } >$SAVED/new
    httpd -p 8000 -h $SAVED
    trap exit TERM INT
    mv $SAVED/new $SAVED/main
    sleep 1d &
    wait
}

limits() {
    cd /sys/fs/cgroup
    # The files of cgroup v1, and then those of v2. Runtimes convert CPU shares to weights differently.
    contents cpu/cpu.shares memory/memory.limit_in_bytes memory/memory.soft_limit_in_bytes \
        memory/memory.memsw.limit_in_bytes memory/memory.swappiness pids/pids.max blkio/blkio.throttle.*_device \
        memory.max memory.low memory.swap.max pids.max io.max
    cat cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us cpu.max 2>/dev/null | xargs |
        awk '{ print "cpus=" ($1 + 0 > 0 ? $1 / $2 : "any") }'
}

files() {
    find /data /srv /scratch /run/secrets /etc/app /settings 2>/dev/null | while read -r path; do
        say "owner $path" "$(stat -c %u:%g "$path")"
        say "mode $path" "$(stat -c %A "$path")"
        contents "$path"
    done
    for folder in / /data/* /scratch/*; do
        [ ! -d "$folder" ] || say "writable $folder" "$(touch "$folder/round-$1" 2>/dev/null && echo yes || echo no)"
    done
    # Only the files under /data must outlast a change.
    rm -f /round-* /scratch/*/round-* 2>/dev/null
    awk '$2 ~ "^/(scratch/|dev/shm$)" { print "mount " $2 "=" $4 }' /proc/mounts
    awk '$2 ~ "^/(data/|run/secrets/|etc/app/|settings|sys$)" { print "access " $2 "=" substr($4, 1, 2) }' /proc/mounts
    stat -c 'device %n=%A %t:%T' /dev/null /dev/added* 2>/dev/null
    say "opens a disk" "$( (mknod /dev/disk0 b 7 0; head -c0 /dev/disk0) 2>/dev/null && echo yes || echo no)"
}

names() {
    say hostname "$(hostname)"
    contents /proc/sys/kernel/domainname /proc/sys/kernel/shmmni /proc/sys/net/core/somaxconn \
        /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range
    sed -En 's/^(search|options) /resolver \1=/p' /etc/resolv.conf
    say "full name" "$(timeout 5 hostname -f 2>/dev/null)"
    sed -En 's/^(192\.0\.2\.[0-9]+)\s+(.*)/host \2=\1/p' /etc/hosts
    for name; do
        say "name $name" "$(timeout 5 wget -qO- "http://$name:8000/" 2>/dev/null)"
    done
}

look() {
    cat $SAVED/main || exit
    process exec
    say "cgroup namespace" "$(grep -qv ':/$' /proc/self/cgroup && echo host || echo private)"
    (limits)
    files "$1"
    shift
    names "$@"
}

case $0 in
*/look) look "$@" ;;
*)
    [ -t 1 ] && TERMINAL=yes || TERMINAL=no
    main "$@"
    ;;
esac
