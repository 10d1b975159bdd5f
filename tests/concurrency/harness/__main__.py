"""`python -m tests.concurrency.harness` runs rounds on one back end. The exit code is 1 if a check fails."""

import argparse
import sys
import time
from collections import Counter
from multiprocessing import forkserver
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.concurrency.harness.broken import VARIANTS
from tests.concurrency.harness.disks import not_possible
from tests.concurrency.harness.faults import FAULTS, ON_SHIMS
from tests.concurrency.harness.places import KINDS
from tests.concurrency.harness.rounds import Round, run
from tests.concurrency.harness.shim import preloaded
from tests.support import postgres

KINDS_OF_COUNT = ("calls ", "fault ")


def main() -> int:
    """Run rounds until the time is over, and print the results."""
    parser = argparse.ArgumentParser(prog="python -m tests.concurrency.harness", description=__doc__)
    parser.add_argument("--backend", choices=KINDS, default="opened")
    parser.add_argument("--seed", default="1", help="seed of the first round; the next rounds use SEED.1, SEED.2, …")
    parser.add_argument("--seconds", type=float, default=60, help="duration of all rounds")
    parser.add_argument("--round", type=float, default=20, help="duration of each round")
    parser.add_argument("--steps", type=int, default=0, help="minimum number of operations in each round")
    parser.add_argument("--faults", default="all", help=f"all, none, or a list of {','.join(FAULTS)}")
    parser.add_argument("--processes", type=int, default=4, help="turso uses one process with as many threads")
    parser.add_argument("--variant", choices=VARIANTS, help="a version with a bug, which must be detected")
    parser.add_argument("--keep", help="directory for the whole histories of failed rounds")
    parser.add_argument("--counts", action="store_true", help="also print how often each call and each fault happened")
    given = parser.parse_args()
    faults = list(FAULTS) if given.faults == "all" else [] if given.faults == "none" else given.faults.split(",")
    counts, wrong, number = Counter[str](), Counter[str](), 0
    with TemporaryDirectory(prefix="qstore-shim-") as directory:
        with preloaded(Path(directory)) as shim:
            forkserver.ensure_running()
        missing = not_possible(faults)
        if shim is None:
            missing |= dict.fromkeys(ON_SHIMS, "no C compiler, or not Linux")
        for fault in [fault for fault in faults if fault in missing]:
            faults.remove(fault)
            print(f"not possible here: {fault}: {missing[fault]}")
        ends = time.monotonic() + given.seconds  # preparing the faults can take long
        try:
            while time.monotonic() < ends:
                seed = f"{given.seed}.{number}" if number else given.seed
                number += 1
                seconds = min(given.round, max(3, ends - time.monotonic()))
                it = Round(given.backend, seed, seconds, faults, given.processes)
                outcome = run(it._replace(steps=given.steps, variant=given.variant, keep=given.keep), shim)
                counts += outcome.counts
                wrong += Counter(line.partition(":")[0] for line in outcome.wrong)
                for violation in outcome.wrong[:5]:
                    print(f"VIOLATION in round {seed}: {violation}", flush=True)
        finally:
            postgres.stop()
    if given.counts:
        for what, times in sorted(counts.items()):
            print(f"  {what}: {times:,}")
    for what, times in wrong.most_common():
        print(f"  violations of this kind: {what}: {times:,}")
    calls, happened = (sum(times for what, times in counts.items() if what.startswith(kind)) for kind in KINDS_OF_COUNT)
    print(
        f"{given.backend}: {number:,} rounds, {calls:,} calls, {counts['processes killed']:,} processes killed,"
        f" {happened:,} faults, {sum(wrong.values()):,} violations"
    )
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
