"""Notifications: `conditions` finds what is wrong, `decide` what to say, `delivery` sends it, `loop` drives them."""
