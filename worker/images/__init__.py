"""OCI images on this node: store, unpack, import and load.

Other packages use `ImageStore` (store.py); `ImageCalls` (calls.py) is its part of the Agent service. From the wire to
the mount:

    uploads             parts ──► a file, compressed ──► plain (compression)
    archives            OCI layout, docker save ──► images for this platform (platforms), offsets of layers (contents)
    importing           a root file system and instructions (changes) ──► an image
    layers              each missing layer, once ──► unpack (chunks, attributes) ──► a directory
    adding              an image with its layers ──► the index (exporting: the reverse, to an archive or a registry)
    index_store         the stored images (index ──► index.json; catalogue: by name, digest, id)
    garbage_collection  reference counts, and removal (gc_policy: automatic; checkpoints: under restored managers)
    pull_policy         whether the local copy suffices; otherwise sources: a registry or other nodes (pull)
"""
