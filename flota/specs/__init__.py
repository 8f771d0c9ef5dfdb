"""flota.specs: the pure rules of flota.v1's messages on which several processes must agree.

`rules` holds the validation rules, `syntax` parses and formats short forms, `constraints` is the placement language,
and `defaults` fills in omitted fields. The other folders have one subject each. The package is independent of gRPC.
"""
