"""flota.v1: the data model: the messages that are generated from the .proto files beside this one."""
