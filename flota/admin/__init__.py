"""flota.admin: the programs that install, check, upgrade and recover swarms, and take over Docker's projects.

Each folder is one program. The commands of flota.cli parse its flags and start it.
"""
