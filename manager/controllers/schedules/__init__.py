"""Scheduled jobs: `decide` starts and ends runs, `outcome` judges their tasks, `loop` watches and commits."""
