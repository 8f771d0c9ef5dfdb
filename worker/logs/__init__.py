"""Containers' log files: conmon writes and rotates them, and this package keeps, reads, follows and publishes them.

entries     one line of conmon's file ──► timestamp, stream, data
chain       one log as several files, with numbers for the rotated ones
rotation    tracks the logs that keep several files, and detects conmon's rotations
files       reads one log from a position (tail, since), in chunks, across its files
changes     wakes readers when files grow (inotify)
whole_lines joins the entries of a line that conmon has split
search      the lines that contain a text
archive     the logs of removed tasks; retention: the eviction order; archive_reader: many logs as one stream
merging     logs of many tasks ──► one stream ordered by time
publisher   subscriptions of the managers ──► lines of this node's tasks (proto/flota/v1/logs.proto)
"""

from flota.worker.logs.merging import TaskLog
from flota.worker.logs.publisher import LogPublisher

__all__ = ["LogPublisher", "TaskLog"]
