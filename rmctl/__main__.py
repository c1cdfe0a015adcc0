"""The entry point for `python -m rmctl`."""

import sys

from rmctl.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
