"""Serves BuildKit's protocol for clients that require it, such as Docker's buildx. The worker runs the builds."""
