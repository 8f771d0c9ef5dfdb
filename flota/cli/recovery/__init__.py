"""The parts of `flota recover`: it reads the target, makes the plan, and takes the managers through its steps."""
