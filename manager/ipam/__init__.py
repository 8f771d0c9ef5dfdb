"""The subnets and addresses of networks. The allocator assigns them. Pure."""
