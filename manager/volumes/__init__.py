"""Volumes on the leader (docs/internals/volumes.md). Each folder imports only those above it.

states/     what the nodes have of a volume
placement/  where a task must run to find its data
preflight/  warnings before a service changes
tracking/   keeps the stored homes up to date
leases/     ends a writer that the managers cannot reach
handover/   gives volumes a new home
copies/     replicates volumes, and hands over when a home is lost
moves/      sends volumes to a node, and hands over when it has caught up
backups/    backups and restores
commands/   creates, accepts and removes one node's volumes
"""
