"""The benchmark of consensus and the store."""
