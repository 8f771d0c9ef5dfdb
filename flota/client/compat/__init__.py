"""Fallbacks for daemons and managers of earlier releases.

`calls` handles methods that the other side lacks, `problems` and `routes` convert between current and earlier messages,
and `deploy` (with `deploy_lock` and `removed_tasks`) deploys a stack without the leader's help.
"""
