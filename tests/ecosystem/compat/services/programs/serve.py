"""Changes a setting of its worker at module level. Runs with `python -m`."""

import os
import pathlib
import sys

from . import model

model.SETTINGS["threshold"] = 0.9
sys.path.append(pathlib.Path(__file__).parent)

if __name__ == "__main__":
    if "--leave" in sys.argv:
        os.chdir("elsewhere")
    model.main()
