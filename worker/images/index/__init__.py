"""The index of the stored images, and lookups in it."""
