"""Traits of the `cluster`. Normally it has the newest feature level and default settings."""

TRAITS = r"""
# State
feature-level-<n>: is at feature level <n>
    feature_level=<n>
recovery-drill: was restored as a drill
    recovery.drill=true

# Settings
logs-to-<name>: has the default log driver <name>
    spec.default_log_driver.name='<name>'
"""
