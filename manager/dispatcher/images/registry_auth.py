"""Renews expiring registry credentials with credential helpers on the managers (moby#36126).

Credentials from --with-registry-auth may have expired, as tokens of cloud registries last only hours. A manager started
with `--credential-helper HOST=NAME` runs docker-credential-NAME (Docker's helper protocol) when a node must pull from
HOST, and caches the result briefly. Any manager can lead, so each needs the helper. Credentials are never stored, and a
node receives them only for the images of its own tasks.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from flota.base.background import cancel
from flota.base.processes import programs
from flota.rpc.errors import Unavailable
from flota.specs.images.image_references import ImageReference
from flota.specs.images.registry_logins import encoded, key_of, login_of_helper, registry_host

# A helper times out after _LIMIT seconds. Its result is cached for _FRESH seconds, because many nodes pull at once.
_LIMIT = 30.0
_FRESH = 60.0


class Helpers:
    """`names` maps registries, host[:port], to helpers: NAME of docker-credential-NAME."""

    def __init__(self, names: Mapping[str, str]) -> None:
        self._names = {registry_host(host): (name, host) for host, name in names.items()}
        self._answers: dict[str, tuple[float, asyncio.Task[str]]] = {}

    async def credentials(self, image: str) -> str:
        """X-Registry-Auth for the registry of an image; empty without a helper. Raises Unavailable."""
        try:
            host = registry_host(ImageReference.parse(image).host)
        except ValueError:
            return ""
        if host not in self._names:
            return ""
        helper, spelling = self._names[host]
        now = asyncio.get_running_loop().time()
        at, answer = self._answers.get(host, (0.0, None))
        if answer is None or now - at > _FRESH or (answer.done() and answer.exception() is not None):
            answer = asyncio.create_task(_ask(helper, spelling), name=f"credential helper {helper}")
            self._answers[host] = now, answer
        # Shield the shared lookup, so that one cancelled caller does not cancel it for the others.
        return await asyncio.shield(answer)

    async def close(self) -> None:
        """Cancel the helpers that are still running."""
        await cancel(*(task for _, task in self._answers.values()))
        self._answers.clear()


async def _ask(helper: str, host: str) -> str:
    program = f"docker-credential-{helper}"
    try:
        # `docker login` stores Docker Hub's login under a URL.
        for server in dict.fromkeys((host, key_of(host))):
            done = await programs.run([program, "get"], timeout=_LIMIT, input=server.encode(), stderr=None)
            with suppress(ValueError):
                if not done.code and (login := login_of_helper(done.stdout)):
                    return encoded(login, host)
    except TimeoutError:
        raise Unavailable(f"credential helper {program} did not answer within {_LIMIT:g} s") from None
    except OSError as error:
        raise Unavailable(f"credential helper {program} of this manager: {error.strerror or error}") from None
    if done.code:
        # The helper's output may contain a secret, so the error leaves it out.
        raise Unavailable(f"credential helper {program} failed (exit code {done.code})")
    raise Unavailable(f"credential helper {program} gave no JSON with Username and Secret")
