"""flota.specs: validation and syntax of the specs of services, networks, secrets and the cluster.

`rules` holds the validation rules, `syntax` parses and formats short forms, `constraints` is the placement language,
and `defaults` fills in omitted fields. The package is pure and independent of gRPC. The managers, stacks, the Docker
API server and the CLI all use it.
"""
