"""Every fault of the disk at every moment of a save; prints how many there were of each kind."""

import logging
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "support"))

from disk import Fault
from saving import KINDS, Ground, check


def faults(ground: Ground) -> Iterator[tuple[str, str, Callable[[], None]]]:
    """Yield the kind of each fault, its name, and what tries it."""
    for kind in KINDS:
        for at in range(ground.changes()):
            fault = Fault(kind, at)
            yield fault.name, f"{fault.name} at change {at}", lambda f=fault: ground.survives(f)
    for name, damage, allowed in ground.damages():

        def damaged(damage: Callable = damage, allowed: tuple = allowed) -> None:
            ground.on_copy(lambda root: (damage(root), check(root, allowed)))

        yield "damaged file", name, damaged


def main() -> int:
    """Run them all; return 1 if one was not survived."""
    logging.disable()  # saves that fail say so
    tried, failed, start = Counter(), Counter(), time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        for kind, name, attempt in faults(Ground.make(Path(folder, "ground"))):
            tried[kind] += 1
            try:
                attempt()
            except Exception:
                failed[kind] += 1
                print(f"NOT SURVIVED: {name}", flush=True)
                traceback.print_exc()
    for kind, count in tried.items():
        print(f"{kind:16}{count:5}  not survived: {failed[kind]}")
    seconds = time.monotonic() - start
    print(f"{tried.total()} faults in {seconds:.0f} s, {failed.total()} not survived")
    return int(failed.total() > 0)


if __name__ == "__main__":
    sys.exit(main())
