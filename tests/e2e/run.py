"""Starts a long run with the directories of `pytest.ini` on the module path: `run.py NAME [OPTIONS]`."""

import pathlib
import runpy
import sys

if __name__ == "__main__":
    here = pathlib.Path(__file__).resolve().parent
    sys.path[1:1] = [str(here / "support"), str(here / "runs")]
    name = f"{sys.argv.pop(1)}.py"
    script = here / name if (here / name).exists() else here / "runs" / name
    runpy.run_path(str(script), run_name="__main__")
