"""The settings of a mount: the keys of `--mount`, and of an entry under a Compose service's `volumes`."""

from flota.specs.settings.row import Setting

MOUNT_SETTINGS = (
    Setting("type", "type", "bind|volume|tmpfs|image", custom_key="type"),
    Setting("source", "source", "TEXT", custom_key="source"),
    Setting("target", "target", "PATH", key="target"),
    Setting("read_only", "readonly", key="read_only"),
    Setting("bind_propagation", "bind-propagation", "rprivate|private|rshared|shared|rslave|slave",
        key="bind.propagation", title="propagation"),
    Setting("bind_nonrecursive", "bind-nonrecursive", custom_key="bind.recursive"),
    Setting("bind_writable_below", "bind-recursive", "enabled|disabled|writable|readonly", custom_flag=True,
        custom_key="bind.recursive"),
    Setting("bind_create_source", "bind-create-src", key="bind.create_host_path"),
    # In a Compose file, the driver belongs to the volume's definition under the top-level `volumes`.
    Setting("volume_driver.name", "volume-driver", "NAME", custom_key="source"),
    Setting("volume_driver.options", "volume-opt", "KEY=VALUE", repeated=True, custom_key="source"),
    Setting("volume_labels", "volume-label", "KEY=VALUE", repeated=True, custom_key="volume.labels"),
    Setting("volume_nocopy", "volume-nocopy", key="volume.nocopy"),
    Setting("volume_subpath", "volume-subpath", "PATH", key="volume.subpath"),
    Setting("tmpfs_size_bytes", "tmpfs-size", "SIZE", key="tmpfs.size"),
    Setting("tmpfs_mode", "tmpfs-mode", "MODE", key="tmpfs.mode"),
    Setting("tmpfs_options", help="Only the short form under `tmpfs` has it."),
    Setting("image_subpath", "image-subpath", "PATH", key="image.subpath"),
    Setting("image_writable", "image-writable", key="image.x-writable"),
    Setting("volume_node_affinity", "affinity", "node", key="volume.x-affinity", label="Affinity"),
    Setting("volume_on_loss", "on-loss", "wait|empty|copy", key="volume.x-on-loss", title="on-loss", label="On Loss"),
    Setting("volume_copies", "copies", "COPIES", key="volume.x-flota.copies", label="Copies"),
    Setting("volume_copy_every", "every", "DURATION", key="volume.x-flota.every", label="Copy Every"),
    Setting("volume_copy_pause", "pause", "DURATION", key="volume.x-flota.pause", label="Copy Pause"),
    Setting("volume_lease", "lease", "DURATION", key="volume.x-flota.lease", label="Lease"),
)  # fmt: skip
