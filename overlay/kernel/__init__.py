"""Access to the kernel: netlink, nftables, conntrack, namespaces."""
