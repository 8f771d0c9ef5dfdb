"""The text of --help, and the hints for mistakes in a command line. Imported only when one is shown."""
