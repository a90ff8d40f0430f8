"""Starts the instance, and tells the worker why it ends."""

from __future__ import annotations

import logging
import os
import signal
import sys
import traceback

from . import packages
from .control import Control
from .instance import Instance
from .loading import SetupError, allow_thread_pools
from .stats import Stats, describe


def main() -> None:
    control = Control()
    stats = Stats(control)
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="[%(asctime)s] [%(levelname)s] %(message)s")
    allow_thread_pools()
    try:
        packages.prepare(control.start["packages"])
        instance = Instance(control, stats)
        signal.signal(signal.SIGTERM, lambda *_: instance.stop())
        control.send({"type": "ready"})
        instance.run()
    except BaseException as error:
        traceback.print_exc()
        stats.report()
        reason = str(error) if isinstance(error, SetupError) else describe(error)
        if isinstance(error.__cause__, ImportError) and control.start["packages"].get("skipsRequirements"):
            reason += "; requirements.txt is installed only on a worker with installUserCodeDependencies=true"
        control.fail(reason)
    stats.report()
    # The function's own threads must not keep the process alive.
    os._exit(0)


if __name__ == "__main__":
    main()
