"""Resolves and matches the routes of a cluster. Pure.

`catalog` indexes the objects that routes can refer to: middlewares (`definitions`, `middlewares`) and services.
`resolving` computes each route's resolution, which the nodes implement. `matching` selects the route for a request.
"""
