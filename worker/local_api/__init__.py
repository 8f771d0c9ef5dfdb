"""The Agent service, through which the daemon and the users of this machine reach its worker."""
