"""Keeps recently fetched manifests and configurations, so that retries of a pull do not count as further pulls."""

from flota.worker.images.archives.archives import digest_of

_MAX_BYTES, _MAX_DOCUMENTS = 2 << 20, 1000


class DocumentCache:
    """Documents by repository and digest. The oldest are evicted first."""

    def __init__(self) -> None:
        self._documents: dict[tuple[str, str], bytes] = {}

    def get(self, repository: str, digest: str) -> bytes:
        """Return the document; empty if it is not cached."""
        return self._documents.get((repository, digest), b"")

    def put(self, repository: str, document: bytes) -> None:
        if len(document) > _MAX_BYTES:
            return
        self._documents[repository, digest_of(document)] = document
        size = sum(map(len, self._documents.values()))
        while size > _MAX_BYTES or len(self._documents) > _MAX_DOCUMENTS:
            size -= len(self._documents.pop(next(iter(self._documents))))
