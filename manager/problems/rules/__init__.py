"""The rules, by area. The catalogue finds every `Code` and `Rule` that a module of this package defines."""
