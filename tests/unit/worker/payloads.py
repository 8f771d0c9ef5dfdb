"""A node's facts, secrets and configs, for tests that prepare tasks."""

from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Config, Secret
from flota.v1.types_pb2 import Platform
from flota.worker.tasks.secret_files import SecretFiles
from flota.worker.tasks.template import NodeFacts

NODE = NodeFacts("n1", "host-one", Platform(os="linux", architecture="x86_64"), {"zone": "east"})


def payloads(**contents: bytes) -> SecretFiles:
    known = SecretFiles()
    changes = []
    for name, data in contents.items():
        kind = Secret if name.startswith("secret") else Config
        one = kind(id=name)
        one.spec.annotations.name, one.spec.data = name, data
        changes.append(AssignmentChange(secret=one) if isinstance(one, Secret) else AssignmentChange(config=one))
    known.apply(changes, complete=True)
    return known
