"""Run some of a release's own tests of public behavior on the current package.

    python tools/released_tests.py promises
    python tools/released_tests.py --release 0.3.0 tests/parallel --suite=ci --resume

Other options go to pytest; write their values as ``--option=value``.
"""

import argparse
import hashlib
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from released.plugin import ROOT, covers
from released.release import VERSIONS, Release, run


def main() -> int:
    """Run the tests that the command line names, and return the exit code of pytest."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--release", choices=VERSIONS, default=VERSIONS[-1])
    parser.add_argument("parts", nargs="+", help="`promises`, a directory, a file or FILE::TEST")
    arguments, options = parser.parse_known_args()
    release = Release.read(arguments.release)
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder)
        release.export(tree)
        selected = release.select(tree)
        tests = []
        for part in arguments.parts:
            if part == "promises":
                found = [test for test, is_promise in selected.items() if is_promise]
            else:
                found = [test for test in selected if covers(part.rstrip("/"), test)]
            if not found:
                parser.error(f"{release.version} has no test of public behavior in {part}")
            tests += found
        # The cache outlives the tree, for `--resume` and `--last-failed`.
        key = hashlib.sha256(repr(arguments.parts).encode()).hexdigest()[:12]
        cache = f"-ocache_dir={ROOT}/build/released/{release.version}-{key}"
        return run(tree, tests, list(release.excluded), [cache, *options])


if __name__ == "__main__":
    sys.exit(main())
