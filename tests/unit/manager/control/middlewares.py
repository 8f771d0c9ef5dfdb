"""Parts of service specs, in protobuf's text format, that define and use middlewares."""

ROUTER = "routes { host: 'a.example.com' router { name: 'web' middlewares: 'zip@swarm' } }"


def labels(values):
    return "annotations { " + " ".join(f"labels {{ key: '{k}' value: '{v}' }}" for k, v in values.items()) + " }"
