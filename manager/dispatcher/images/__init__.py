"""Image distribution: which nodes have, need and may fetch each image."""
