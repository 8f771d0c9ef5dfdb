"""BuildKit's protocol for clients that speak nothing else, such as Docker's buildx; the engine is the worker's."""
