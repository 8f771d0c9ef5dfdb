"""Node identity: cloned machines, and machines that join again under the same hostname."""
