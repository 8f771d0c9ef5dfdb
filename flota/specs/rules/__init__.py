"""flota.specs.rules: validation of each message of a spec. Every check returns nothing, or raises SpecError."""
