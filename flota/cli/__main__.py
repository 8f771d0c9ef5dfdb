"""`python -m flota.cli` is `flota`."""

import sys

from flota.cli.entry import main

sys.exit(main())
