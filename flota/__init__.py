"""flota, a cluster scheduler. docs/architecture.md describes its packages."""

import sys

from flota.former_names import FormerNames

sys.meta_path.insert(0, FormerNames())
