"""Users' calls to running tasks (exec, attach, stats…), served on the task's node (proto/flota/v1/tasks.proto).

`TaskServicer` (tasks.py) is the service on this machine's socket. `ReverseCalls` (reverse_calls.py) lets the leader
call it, and every other method that the API allows managers to call, over the session's connection.
"""
