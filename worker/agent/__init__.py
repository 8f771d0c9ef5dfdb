"""The worker's side of the cluster: the manager session, which receives assignments and sends status reports."""
