"""`python -m flota.admin.packaging FOLDER VERSION [ARCHITECTURE]`, for `make deb`. Prints the package's path."""

import sys
from pathlib import Path

from flota.admin.packaging.contents import make_package
from flota.admin.packaging.libraries import own_architecture
from flota.integrations.package_files import BadPackage


def main(folder: str, version: str, architecture: str = "") -> None:
    try:
        print(make_package(version, architecture or own_architecture(), Path(folder)))
    except BadPackage as error:
        sys.exit(f"cannot make flota's package: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
