"""Ships containers' logs to collectors. It reads the log files, so a slow collector never blocks a container.

log_config   a container's destination and labels, stored next to the read position
reading      reads whole lines from a saved position
transports   TCP, TLS, UDP and Unix sockets, with delivery confirmation where possible
syslog, gelf, fluentd, loki    the protocols
source       one log while it is shipped
batch        the lines in flight; splits the requests that a collector refuses
problems     reports waiting and dropped lines
destination  one collector: batches the lines of many logs fairly, and retries during outages
shipper      runs everything in one thread, and buffers the unsent logs of removed containers
redirects    asks the leader where the unsent logs of ended tasks belong now
"""
