"""The lab's exceptions, with messages for users."""


class LabError(Exception):
    """A lab operation failed."""


class NoSuchLab(LabError):
    """There is no lab of that name."""
