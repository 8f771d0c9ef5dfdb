"""flota.specs: validation and syntax of the specs of services, networks, secrets and the cluster.

`rules` has each rule once, `syntax` parses and formats short forms, `constraints` is the placement language, and
`defaults` fills in omitted fields. All of it is pure and independent of gRPC: managers, stacks, gateway and command
line use it.
"""
