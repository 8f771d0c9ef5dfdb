"""The feature level of this release: a number that rises with each release that writes data unknown to older ones.

| level | what may be written from it on |
| --- | --- |
| 1 | nothing new; from this release on, what is unknown is kept |
| 2 | routes of services (the front door); ports of services that are published on one address of the nodes |
| 3 | the audit log; registries that images of services may come from; floating addresses; services that sleep; tasks
|   | that reserve all of a node's generic resources of a kind; ports that are published on one interface;
|   | images without a registry that services call by their ids; networks in the nodes' LAN (macvlan, ipvlan);
|   | further subnets of networks that are full |
| 4 | deadlines of updates; updates that a user paused; tasks on standby; `lost_after` of services and of the swarm;
|   | stacks, their revisions and runs; routers of labels, single sign-on and further options of routes; trusted
|   | proxies; ACME's external account binding, profiles and retries of hosts; homes of volumes and `on-loss`;
|   | registry mirrors and insecure registries of the swarm |
|   | proxies; ACME's external account binding, profiles and retries of hosts; homes of volumes and `on-loss` |
|   | schedules of jobs and their runs; notifiers |
|   | copies of volumes and leases of their writers |
|   | registry mirrors and insecure registries of the swarm |
|   | proxies; ACME's external account binding, profiles and retries of hosts; homes of volumes and `on-loss` |
|   | backup targets, and plans of backups |
|   | invitations of users, and their renewed certificates |
|   | moves of volumes
|   | other address pools, and renumbered networks
|   | whether tunnels between nodes are required
|   | the dashboard's route, single sign-on and sessions |
|   | which nodes have fetched the images of an update; images that only one node has
|   | how Docker's clients gave a service, their updates without a change, and Raft's ticks
|   | release commands, canaries and autoscaling |
|   | release commands, canaries and autoscaling; stacks that follow a repository, services that follow an image |
"""

LEVEL = 4
