"""Continuous probes of the data path, which report lost traffic as node conditions."""
