"""Monitoring with Prometheus and Grafana: scrape configuration, alert rules, dashboards, a stack of both."""
