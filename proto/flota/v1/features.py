"""The feature level of this release: a number that rises with each release that writes data unknown to older ones.

| level | what may be written from it on |
| --- | --- |
| 1 | nothing new; from this release on, what is unknown is kept |
| 2 | routes of services (the front door); ports of services that are published on one address of the nodes |
| 3 | the audit log; registries that images of services may come from; floating addresses; services that sleep; tasks
|   | that reserve all of a node's generic resources of a kind; ports that are published on one interface;
|   | images without a registry that services call by their ids; networks in the nodes' LAN (macvlan, ipvlan);
|   | further subnets of networks that are full |
| 4 | services: deadlines and pauses of updates, tasks on standby, `lost_after`, schedules and runs, release commands,
|   | canaries, autoscaling, following an image, how Docker's clients gave a spec and their updates without a change;
|   | stacks: their revisions and runs, following a repository;
|   | the front door: routers of labels, single sign-on, further options of routes, trusted proxies, ACME's external
|   | account binding, profiles and retries of hosts;
|   | volumes: homes, `on-loss`, moves, copies, leases, targets and plans of backups;
|   | images: mirrors and insecure registries, which nodes have fetched an update's, those that only one node has;
|   | networks: other address pools, renumbered networks, whether tunnels between nodes are required;
|   | users: invitations, renewed certificates, the dashboard's route, single sign-on and sessions;
|   | notifiers; Raft's ticks; the machines that had a node |
"""

LEVEL = 4
