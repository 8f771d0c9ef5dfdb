"""The lab's exceptions, with messages for users."""


class LabError(Exception):
    """The lab cannot do what was asked."""


class NoSuchLab(LabError):
    """There is no lab of that name."""
