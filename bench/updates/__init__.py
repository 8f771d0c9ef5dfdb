"""The benchmark of rolling updates and other planned changes."""
