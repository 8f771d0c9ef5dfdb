"""flota.checkout: the program that turns a git commit into a stack, as `stack deploy --build` does for a directory.

The leader runs it as a child process, because a repository may be large or hostile. It builds images as a client of the
node's socket, so managers load neither the client nor a Compose parser.
"""
