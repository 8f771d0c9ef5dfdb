"""flota.node: the daemon of one machine (identity, role, sockets, manager and worker processes).

Its modules, by subject:

    daemon, paths, options                       startup and shutdown: one daemon per directory, sd_notify
    prefork, process, supervisor, child_config   the child processes
    node, record                                 the machine's membership and role, and the children that the role needs
    join, rejoin, leave, restore, clone          init and join; join on a member; leave; a backup; a copied disk
    cluster_sync, certificate, kept_logs         role changes and certificate renewal
    autolock, unlock                             the encrypted key of a manager's certificate
    serving, docker_socket, dashboard            flota's socket, that of Docker's API, and the dashboard's process
    addresses, address_changes, address_advice   the advertised address
"""
