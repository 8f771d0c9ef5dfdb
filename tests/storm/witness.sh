# Runs a container's program and writes its start, stop signal and end to /storm/runs (read by witness.py).
# While any process of the container lives, it holds a named pipe open: so a kill is noticed too.
note() { read -r time _ </proc/uptime; echo "$time $run $*" >>/storm/runs; }
run=$TASK-$(head -c 8 /proc/sys/kernel/random/uuid)
mkfifo "/storm/alive/$run"
exec 9<>"/storm/alive/$run"
trap 'note told; told=1; kill -"$STOP" $program' TERM
note start "$SERVICE" "${SLOT:-0}" "$NODE" "$VERSION"
case $VERSION in broken*) note end 1; exit 1 ;; esac
sh -c "$1" &
program=$!
[ -z "$told" ] || kill -"$STOP" $program
while wait $program; status=$?; kill -0 $program 2>/dev/null; do :; done
[ -z "$told" ] || sleep "$LINGER"
note end $status
exit $status
