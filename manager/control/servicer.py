"""The Control service on the leader, put together from one module per kind."""

from flota.manager.control.backups import Backups
from flota.manager.control.cluster import ClusterCalls
from flota.manager.control.dry_run import Checking
from flota.manager.control.events import Events
from flota.manager.control.explain import Explaining
from flota.manager.control.git_sync import GitSync
from flota.manager.control.networks import Networks
from flota.manager.control.nodes import Nodes
from flota.manager.control.notifiers import Notifiers
from flota.manager.control.one_offs import OneOffs
from flota.manager.control.problems import ProblemCalls
from flota.manager.control.reboots import RebootCalls
from flota.manager.control.revisions import Histories
from flota.manager.control.route_listing import Routes
from flota.manager.control.secrets import Secrets
from flota.manager.control.services import Services
from flota.manager.control.stacks import Stacks
from flota.manager.control.tasks import Tasks
from flota.manager.control.uses import Uses
from flota.manager.control.watch import Watch


class Control(
    Services,
    Networks,
    Routes,
    Secrets,
    Uses,
    Checking,
    Stacks,
    GitSync,
    Histories,
    Explaining,
    ProblemCalls,
    Tasks,
    OneOffs,
    Nodes,
    RebootCalls,
    Notifiers,
    ClusterCalls,
    Backups,
    Watch,
    Events,
):
    """The Control service. Register it with a gRPC server, and run `run` while leading. See ControlBase.__init__."""

    name = "control"
