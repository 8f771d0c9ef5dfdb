"""References, platforms and owners of images, and logins to registries. Pure."""
