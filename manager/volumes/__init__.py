"""Volumes on the leader (docs/internals/volumes.md). Each folder imports only manager/homes and those above it.

tracking/   keeps the stored homes up to date
leases/     ends a writer that the managers cannot reach
handover/   gives volumes a new home
copies/     replicates volumes, and hands over when a home is lost
moves/      sends volumes to a node, and hands over when it has caught up
backups/    backups and restores
commands/   creates, accepts and removes one node's volumes
"""
