"""Makes a lab's managers wait longer for nodes to stop routing to a task. Python imports this file from PYTHONPATH.

By default a node has one second, or five while it reconnects. Beside other labs, a worker can take ten to restart.
"""

import sys

if "flota.manager" in sys.orig_argv:
    from flota.manager.dispatcher.networks import connection_draining

    connection_draining.LIMIT = connection_draining.RETURN = 60.0
