"""Every field, parameter and filter of the requests of one version of Docker's API, as its specification names them.

The values of fields are samples that differ from the default. The key WITH has the other fields that a sample needs,
and `Only` is a sample that needs other fields at the top of the request.
"""

from typing import Any, NamedTuple

VERSION = (1, 56)
WITH = "with"


class Only(NamedTuple):
    value: Any
    beside: dict[str, Any]


def _host(**fields: Any) -> dict[str, Any]:
    return {"HostConfig": fields}


# fmt: off
MAP, SECOND = {"a": "b"}, 10**9
DRIVER = {"Name": "none", "Options": MAP}
THROTTLE = [{WITH: {"Path": "/dev/sda"}, "Path": "/dev/sdb", "Rate": 1000}]
ULIMITS = [{"Name": "core", "Soft": 1, "Hard": 1}]
HEALTH = {
    "Test": ["CMD", "true"], "Interval": SECOND, "Timeout": SECOND, "Retries": 2, "StartPeriod": SECOND,
    "StartInterval": SECOND,
}
MOUNTS = [{
    "Target": "/t", "Source": "s", "Type": "tmpfs", "ReadOnly": True, "Consistency": "cached",
    "BindOptions": {
        "Propagation": "shared", "NonRecursive": True, "CreateMountpoint": True, "ReadOnlyNonRecursive": True,
        "ReadOnlyForceRecursive": True,
    },
    "VolumeOptions": {"NoCopy": True, "Labels": MAP, "DriverConfig": DRIVER, "Subpath": "s"},
    "ImageOptions": {"Subpath": "s"},
    "TmpfsOptions": {"SizeBytes": 5, "Mode": 0o700, "Options": [["exec"], ["uid", "5"]]},
}]
RESTART = {WITH: {"Name": "on-failure"}, "Name": "always", "MaximumRetryCount": 2}
RESOURCES = {
    "CpuShares": 5, "Memory": 1 << 26, "CgroupParent": "/x", "BlkioWeight": 100,
    "BlkioWeightDevice": [{"Path": "/dev/sda", "Weight": 100}], "BlkioDeviceReadBps": THROTTLE,
    "BlkioDeviceWriteBps": THROTTLE, "BlkioDeviceReadIOps": THROTTLE, "BlkioDeviceWriteIOps": THROTTLE,
    "CpuPeriod": Only(50000, _host(CpuQuota=1000)), "CpuQuota": 50000, "CpuRealtimePeriod": 1000,
    "CpuRealtimeRuntime": 1000, "CpusetCpus": "0", "CpusetMems": "0",
    "Devices": [{"PathOnHost": "/dev/null", "PathInContainer": "/dev/x", "CgroupPermissions": "r"}],
    "DeviceCgroupRules": ["c 1:3 rwm"],
    "DeviceRequests": [{
        WITH: {"Capabilities": [["gpu"]]}, "Driver": "other", "Count": 1, "DeviceIDs": ["0"], "Capabilities": [["tpu"]],
        "Options": MAP,
    }],
    "MemoryReservation": 1 << 25, "MemorySwap": -1, "MemorySwappiness": 10, "NanoCpus": SECOND, "OomKillDisable": True,
    "Init": True, "PidsLimit": 9, "Ulimits": ULIMITS, "CpuCount": 1, "CpuPercent": 50, "IOMaximumIOps": 9,
    "IOMaximumBandwidth": 9,
}
UPDATE = {**RESOURCES, "RestartPolicy": RESTART}
HOST = {
    **UPDATE, "Binds": ["/a:/b"], "ContainerIDFile": "/x", "LogConfig": {"Type": "none", "Config": MAP},
    "NetworkMode": "none", "PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "1"}]}, "AutoRemove": True,
    "VolumeDriver": Only("x", _host(Binds=["v:/v"])), "VolumesFrom": ["lender"], "Mounts": MOUNTS,
    "ConsoleSize": Only([5, 5], {"Tty": True}), "Annotations": MAP, "CapAdd": ["ALL"], "CapDrop": ["ALL"],
    "CgroupnsMode": "host", "Dns": ["10.0.0.1"], "DnsOptions": ["ndots:1"], "DnsSearch": ["x"],
    "ExtraHosts": ["a:10.0.0.1"], "GroupAdd": ["1"], "IpcMode": "host", "Cgroup": "x", "Links": ["a:b"],
    "OomScoreAdj": 5, "PidMode": "host", "Privileged": True,
    "PublishAllPorts": Only(True, {"ExposedPorts": {"80/tcp": {}}}), "ReadonlyRootfs": True,
    "SecurityOpt": ["no-new-privileges"], "StorageOpt": MAP, "Tmpfs": Only({"/t": ""}, {}), "UTSMode": "host",
    "UsernsMode": "x", "ShmSize": 1 << 20, "Sysctls": MAP, "Runtime": "runsc", "Umask": 0, "Isolation": "hyperv",
    "MaskedPaths": [], "ReadonlyPaths": [],
}
ENDPOINT = {
    "IPAMConfig": {"IPv4Address": "10.0.0.5", "IPv6Address": "fd00::5", "LinkLocalIPs": ["169.254.1.1"]},
    "Links": ["a:b"], "MacAddress": "02:42:ac:11:00:99", "Aliases": ["x"], "DriverOpts": MAP, "GwPriority": 5,
    "NetworkID": "x", "EndpointID": "x", "Gateway": "10.0.0.1", "IPAddress": "10.0.0.5", "IPPrefixLen": 24,
    "IPv6Gateway": "fd00::1", "GlobalIPv6Address": "fd00::5", "GlobalIPv6PrefixLen": 64, "DNSNames": ["x"],
}
CONTAINER = {
    "Hostname": "h", "Domainname": "example.com", "User": "u", "AttachStdin": True, "AttachStdout": True,
    "AttachStderr": True, "ExposedPorts": Only({"80/tcp": {}}, _host(PublishAllPorts=True)), "Tty": True,
    "OpenStdin": True, "StdinOnce": True, "Env": ["A=1"], "Cmd": ["a"], "Healthcheck": HEALTH, "ArgsEscaped": True,
    "Image": "x", "Volumes": Only({"/v": {}}, {}), "WorkingDir": "/w", "Entrypoint": ["/x"], "NetworkDisabled": True,
    "OnBuild": ["RUN x"], "Labels": MAP, "StopSignal": "INT", "StopTimeout": 3,
    "Shell": Only(["bash", "-c"], {"Healthcheck": {"Test": ["CMD-SHELL", "true"]}}),
    "HostConfig": HOST, "NetworkingConfig": {"EndpointsConfig": {"bridge": ENDPOINT}},
    # Until version 1.52.
    "MacAddress": "02:42:ac:11:00:99",
}
NAMED = {"Name": "n", "Labels": MAP}
FILE = {"Name": "f", "UID": "1", "GID": "1", "Mode": 0o400}
ATTACHMENTS = [{"Target": "n", "Aliases": ["x"], "DriverOpts": MAP}]
ROLLOUT = {
    "Parallelism": 2, "Delay": SECOND, "FailureAction": "continue", "Monitor": SECOND, "MaxFailureRatio": 0.5,
    "Order": "start-first",
}
CONTAINER_SPEC = {
    "Image": "x", "Labels": MAP, "Command": ["a"], "Args": ["a"], "Hostname": "h", "Env": ["A=1"], "Dir": "/",
    "User": "u", "Groups": ["1"],
    "Privileges": {
        "CredentialSpec": {"Config": "x", "File": "x", "Registry": "x"},
        "SELinuxContext": {"Disable": True, "User": "x", "Role": "x", "Type": "x", "Level": "x"},
        "Seccomp": {"Mode": "unconfined", "Profile": "e30="}, "AppArmor": {"Mode": "disabled"}, "NoNewPrivileges": True,
    },
    "TTY": True, "OpenStdin": True, "ReadOnly": True, "Mounts": MOUNTS, "StopSignal": "INT", "StopGracePeriod": SECOND,
    "Healthcheck": HEALTH, "Hosts": ["10.0.0.1 a"],
    "DNSConfig": {"Nameservers": ["10.0.0.1"], "Search": ["x"], "Options": ["ndots:1"]},
    "Secrets": [{"File": FILE, "SecretID": "1", "SecretName": "s"}], "OomScoreAdj": 5,
    "Configs": [{"File": FILE, "Runtime": {}, "ConfigID": "1", "ConfigName": "s"}], "Isolation": "hyperv", "Init": True,
    "Sysctls": MAP, "CapabilityAdd": ["ALL"], "CapabilityDrop": ["ALL"], "Ulimits": ULIMITS,
}
GENERIC = [{"NamedResourceSpec": {"Kind": "k", "Value": "v"}, "DiscreteResourceSpec": {"Kind": "k", "Value": 1}}]
TASK = {
    "PluginSpec": {
        "Name": "x", "Remote": "x", "Disabled": True,
        "PluginPrivilege": [{"Name": "x", "Description": "x", "Value": ["x"]}],
    },
    "ContainerSpec": CONTAINER_SPEC, "NetworkAttachmentSpec": {"ContainerID": "x"},
    "Resources": {
        "Limits": {"NanoCPUs": 5, "MemoryBytes": 5, "Pids": 5},
        "Reservations": {"NanoCPUs": 5, "MemoryBytes": 5, "GenericResources": GENERIC},
        "SwapBytes": 5, "MemorySwappiness": 5,
    },
    "RestartPolicy": {"Condition": "none", "Delay": SECOND, "MaxAttempts": 2, "Window": SECOND},
    "Placement": {
        "Constraints": ["node.role==worker"], "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.a"}}],
        "MaxReplicas": 2, "Platforms": [{"Architecture": "arm64", "OS": "linux"}],
    },
    "ForceUpdate": 1, "Runtime": "plugin", "Networks": ATTACHMENTS, "LogDriver": DRIVER,
}
SERVICE = {
    **NAMED, "TaskTemplate": TASK,
    "Mode": {
        "Replicated": {"Replicas": 2}, "Global": {}, "ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 2},
        "GlobalJob": {},
    },
    "UpdateConfig": ROLLOUT, "RollbackConfig": ROLLOUT, "Networks": ATTACHMENTS,
    "EndpointSpec": {
        "Mode": "dnsrr",
        "Ports": [{"Name": "p", "Protocol": "udp", "TargetPort": 1, "PublishedPort": 1, "PublishMode": "host"}],
    },
}
NETWORK = {
    **NAMED, "Driver": "overlay", "Scope": "swarm", "Internal": True, "Attachable": True, "Ingress": True,
    "ConfigOnly": True, "ConfigFrom": {"Network": "x"},
    "IPAM": {
        "Driver": "other", "Options": MAP,
        "Config": [{"Subnet": "10.0.0.0/8", "IPRange": "10.0.0.0/9", "Gateway": "10.0.0.1", "AuxiliaryAddresses": MAP}],
    },
    "EnableIPv4": False, "EnableIPv6": True, "Options": MAP,
}
NODE = {**NAMED, "Role": "manager", "Availability": "drain"}
SWARM = {
    **NAMED, "Orchestration": {"TaskHistoryRetentionLimit": 2},
    "Raft": {
        "SnapshotInterval": 5, "KeepOldSnapshots": 5, "LogEntriesForSlowFollowers": 5, "ElectionTick": 5,
        "HeartbeatTick": 5,
    },
    "Dispatcher": {"HeartbeatPeriod": SECOND},
    "CAConfig": {
        "NodeCertExpiry": SECOND, "ExternalCAs": [{"Protocol": "cfssl", "URL": "x", "Options": MAP, "CACert": "x"}],
        "SigningCACert": "x", "SigningCAKey": "x", "ForceRotate": 1,
    },
    "EncryptionConfig": {"AutoLockManagers": True}, "TaskDefaults": {"LogDriver": DRIVER},
}
CONFIG = {**NAMED, "Data": "eA==", "Templating": {"Name": "golang", "Options": MAP}}
SECRET = {**CONFIG, "Driver": DRIVER}
# fmt: on

_LOGS = "follow stdout stderr since timestamps tail"
_ATTACH = "detachKeys logs stream stdin stdout stderr"
_ADDRESSES = "ListenAddr AdvertiseAddr DataPathAddr"
# The parameters of each endpoint, and the fields of the bodies that are not above. The endpoints that flota does not
# serve, or always refuses, are omitted.
PARAMETERS = {
    "GET /containers/json": "all limit size",
    "POST /containers/create": "name platform",
    "GET /containers/{id}/json": "size",
    "GET /containers/{id}/top": "ps_args",
    "GET /containers/{id}/logs": f"{_LOGS} until",
    "GET /containers/{id}/stats": "stream one-shot",
    "POST /containers/{id}/resize": "h w",
    "POST /containers/{id}/start": "detachKeys",
    "POST /containers/{id}/stop": "signal t",
    "POST /containers/{id}/restart": "signal t",
    "POST /containers/{id}/kill": "signal",
    "POST /containers/{id}/rename": "name",
    "POST /containers/{id}/attach": _ATTACH,
    "GET /containers/{id}/attach/ws": _ATTACH,
    "POST /containers/{id}/wait": "condition",
    "DELETE /containers/{id}": "v force link",
    "HEAD /containers/{id}/archive": "path",
    "GET /containers/{id}/archive": "path",
    "PUT /containers/{id}/archive": "path noOverwriteDirNonDir copyUIDGID",
    "POST /containers/{id}/exec": "AttachStdin AttachStdout AttachStderr ConsoleSize DetachKeys Tty Env Cmd Privileged "
    "User WorkingDir",
    "POST /exec/{id}/start": "Detach Tty ConsoleSize",
    "POST /exec/{id}/resize": "h w",
    "GET /images/json": "all shared-size digests manifests identity",
    "POST /build": "dockerfile t extrahosts remote q nocache cachefrom pull rm forcerm memory memswap cpushares "
    "cpusetcpus cpuperiod cpuquota buildargs shmsize squash labels networkmode platform target outputs version",
    "POST /build/prune": "reserved-space max-used-space min-free-space all",
    "POST /images/create": "fromImage fromSrc repo tag message changes platform",
    "GET /images/{name}/json": "manifests platform",
    "GET /images/{name}/history": "platform",
    "POST /images/{name}/push": "tag platform",
    "POST /images/{name}/tag": "repo tag",
    "DELETE /images/{name}": "force noprune platforms",
    "GET /images/{name}/get": "platform",
    "GET /images/get": "names platform",
    "POST /images/load": "quiet platform",
    "POST /auth": "username password serveraddress",
    "POST /commit": "container repo tag comment author pause changes",
    "GET /events": "since until",
    "GET /system/df": "type verbose",
    "POST /volumes/create": "Name Driver DriverOpts Labels ClusterVolumeSpec",
    "DELETE /volumes/{id}": "force",
    "GET /networks/{id}": "verbose scope",
    "POST /networks/{id}/connect": "Container EndpointConfig",
    "POST /networks/{id}/disconnect": "Container Force",
    "GET /plugins": "filters",
    "DELETE /nodes/{id}": "force",
    "POST /nodes/{id}/update": "version",
    "POST /swarm/init": f"{_ADDRESSES} DataPathPort DefaultAddrPool ForceNewCluster SubnetSize Spec",
    "POST /swarm/join": f"{_ADDRESSES} RemoteAddrs JoinToken",
    "POST /swarm/leave": "force",
    "POST /swarm/update": "version rotateWorkerToken rotateManagerToken rotateManagerUnlockKey",
    "POST /swarm/unlock": "UnlockKey",
    "GET /services": "status",
    "GET /services/{id}": "insertDefaults",
    "POST /services/{id}/update": "version registryAuthFrom rollback",
    "GET /services/{id}/logs": f"{_LOGS} details",
    "GET /tasks/{id}/logs": f"{_LOGS} details",
    "POST /secrets/{id}/update": "version",
    "POST /configs/{id}/update": "version",
}
FILTERS = {
    "GET /containers/json": "ancestor annotation before expose exited health id isolation is-task label name network "
    "publish since status volume",
    "POST /containers/prune": "until label label!",
    "GET /images/json": "before dangling label reference since until",
    "POST /images/prune": "dangling until label label!",
    "POST /build/prune": "until id parent type description inuse shared private",
    "GET /events": "config container daemon event image label network node plugin scope secret service type volume",
    "GET /volumes": "dangling driver label name",
    "POST /volumes/prune": "label label! all",
    "GET /networks": "dangling driver id label name scope type",
    "POST /networks/prune": "until label label!",
    "GET /nodes": "id label membership name node.label role",
    "GET /services": "id label mode name",
    "GET /tasks": "desired-state id label name node service",
    "GET /secrets": "id label name names",
    "GET /configs": "id label name",
}
