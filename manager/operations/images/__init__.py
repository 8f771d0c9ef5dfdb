"""The policy for the images of services: digests, allowed registries, logins and signatures."""
