"""The cluster in a browser: pages rendered on the server, updated over one stream, with the command line's client."""
