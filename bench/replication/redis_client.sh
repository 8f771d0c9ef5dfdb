#!/bin/bash
# The client, which runs in a task: `redis_client.sh LOG` adds numbered rows to a set until it is stopped.
# Each number is sent once. After it is acknowledged, LOG gets a line with the time and the number.
# Like a driver, the client stays with its primary until a write fails, and then asks the next Sentinel.
trap exit TERM
number=${EPOCHREALTIME/./}
while :; do
  for sentinel in sentinel-1 sentinel-2 sentinel-3; do
    primary=$(timeout 1 redis-cli -h $sentinel -p 26379 sentinel get-master-addr-by-name main | grep '^redis-')
    while [ -n "$primary" ] && ((++number)) && [ "$(timeout 2 redis-cli -h "$primary" sadd rows "$number")" = 1 ]; do
      echo "$EPOCHREALTIME $number" >>"$1"
      sleep 0.1
    done
    sleep 0.1
  done
done
