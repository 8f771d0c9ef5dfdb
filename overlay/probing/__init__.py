"""Probes of the applied state: `liveness` withdraws tasks, `data_path` warns, `diagnostics` runs on request."""
