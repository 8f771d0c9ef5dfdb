"""The standby DNS server, which answers the queries of tasks while no worker runs."""
