"""The benchmark of managers with slow links, disks and processors."""
