"""Traits of `home`, the record of which node holds a volume. Normally it says that `data` is on `n1`."""

TRAITS = r"""
# The volume
of-web: is written by web
    writers='web'
on-n<n>: is on the node n<n>
    node_id='n<n>'
of-slot<n>: is that of the volume of slot <n>
    name='data<n>'
used-in-new-epoch: has been used for the first time since it changed its node
    used_in_epoch=2

# Moves
moving: is being copied from n1 to n2
    move={phase:PHASE_COPYING,source_id:'n1',target_id:'n2'}
arrived-<time>: arrived on its node <time>
    move={phase:PHASE_ARRIVED,since:<time>}
"""
