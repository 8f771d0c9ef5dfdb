"""OCI images on this node: store, unpack, import and load.

Other packages use `ImageStore` (store.py); `ImageCalls` (calls.py) is its part of the Agent service. From the wire to
the mount:

    distribution/  whether the local copy suffices; otherwise a pull from registry/ or from other nodes (peer_transfer/)
    archives/      an upload: an OCI layout, `docker save` or a root file system ──► images for this platform
    layers/        each missing layer, once ──► a directory
    adding.py      an image with its layers ──► the index
    index/         the stored images in index.json, by name, digest and id
    removal/       reference counts, and removal on request or by policy
"""
