"""`flota simulate`: the cluster's real decision logic on virtual time, with simulated nodes."""
