"""An entry point that only starts the program, and therefore does not check `__name__`."""

import os
import sys

sys.path.append(os.getcwd())

from programs.model import main

sys.exit(main())
