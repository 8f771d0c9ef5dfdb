"""The leader's answer to a node that asks which of its images are needed."""

from flota.manager.dispatcher.images.needed import NeededImages
from flota.stacks import records
from flota.v1.objects_pb2 import ServiceHistory
from flota.v1.stack_pb2 import StackRevision, StoredRevision
from tests.unit.manager.scheduler.objects import service, store_of

NAME, FIRST_ID, SECOND_ID = IMAGES = "docker.io/library/app:1", f"sha256:{'a' * 64}", f"sha256:{'b' * 64}"


async def test_the_answer_follows_each_change_of_the_store():
    first = service("web", spec__task__container__image="app:1")
    store = store_of(first, service("db", spec__task__container__image="bbbb"))
    needed = NeededImages(store)
    assert await needed.among(IMAGES) == [NAME, SECOND_ID]
    store.services.put(service("web", spec__task__container__image=FIRST_ID))
    assert await needed.among(IMAGES) == [FIRST_ID, SECOND_ID]
    store.histories.put(ServiceHistory(id="web", revisions=[{"spec": first.spec}]))
    store.services.delete("db")
    assert await needed.among(IMAGES) == [NAME, FIRST_ID]
    revision = StackRevision(services=[{"task": {"container": {"image": SECOND_ID}}}])
    store.stack_revisions.put(StoredRevision(id="1", content=records.pack(revision)))
    assert await needed.among(IMAGES) == list(IMAGES)
    assert {use.image for use in await needed.uses()} >= {"app:1", FIRST_ID, SECOND_ID}
