"""flota.stacks.compose: reads and merges Compose files, and writes them in one canonical form.

A file passes these stages: `reading` (YAML to a tree with line numbers) → `interpolation` (variables) → `validation`
(the schema) → `canonical` (expands short forms, checks values) → `merging` → `finalization` (checks that need the
merged result). `loading` runs the stages and resolves `extends`. `writing` prints the result. Nothing here depends on
flota's messages.
"""
