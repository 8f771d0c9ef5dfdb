"""Images as files: reads and writes archives, and imports root file systems."""
