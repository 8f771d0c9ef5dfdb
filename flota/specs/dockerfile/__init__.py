"""The syntax of Dockerfiles and of .dockerignore, as Docker's Dockerfile reference describes it. Pure."""
