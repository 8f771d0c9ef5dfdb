"""The leader's child process that makes a stack of a git commit: what `stack deploy --build` does on a user's machine.

Managers load no Compose parser, and a repository may be large or hostile: so it is a process of its own.
"""
