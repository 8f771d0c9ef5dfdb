"""What routes mean in their cluster. Pure.

`catalog` knows what routes can name: middlewares (`definitions`, `middlewares`) and services. `resolving` gives each
route its resolution, which nodes carry out. `matching` says which route a request takes.
"""
