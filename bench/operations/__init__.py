"""The processor time of everyday operations, through each interface and at two sizes."""
