"""Deploys a stack that is too large for the leader from the client, with one call for each object.

`deploy` executes the plan, `deploy_lock` allows one deploy at a time, `removed_tasks` waits for the tasks of pruned
services, and `rotations` chooses the versions of secrets and configs.
"""
