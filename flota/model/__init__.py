"""flota.model: the rules of the values in flota.v1's messages, such as ids, feature levels and task states."""
