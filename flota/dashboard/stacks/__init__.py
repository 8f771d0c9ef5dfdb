"""The pages of stacks, and the editor of their files."""
