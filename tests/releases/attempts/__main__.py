"""Run all scenarios: `python -m tests.releases.attempts sync|async hooks|plain URL OUTPUT`.

The database must be empty.
"""

import sys
from pathlib import Path

from tests.releases.attempts import clock

if __name__ == "__main__":
    clock.freeze()
    from tests.releases.attempts.running import run_all

    mode, set_up, url, output = sys.argv[1:]
    run_all(url, Path(output), is_async=mode == "async", has_hooks=set_up == "hooks")
