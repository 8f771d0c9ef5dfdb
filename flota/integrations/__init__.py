"""flota.integrations: what several processes know about restic, git, Debian's packages and a take-over from Docker."""
