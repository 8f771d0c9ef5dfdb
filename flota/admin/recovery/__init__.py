"""The implementation of `flota recover`: reads the target, makes a plan, and has the managers execute its steps."""
