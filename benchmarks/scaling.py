"""Print what each phase of a job costs at 64, 512 and 8,192 simulated ranks.

    python benchmarks/scaling.py [WORD ...]    only the phases whose names contain a word

The files ``tests/scale/phases_*.py`` define the phases.
"""

import importlib
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1] / "tests"
sys.path[:0] = [str(TESTS), str(TESTS / "support")]

from scale.harness import SIZES  # noqa: E402


def shown(value):
    if isinstance(value, float):
        return f"{value:,.0f}" if value >= 1000 else f"{value:.3g}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def main(words):
    print(f"| phase | figure | {' | '.join(f'{size:,} ranks' for size in SIZES)} |")
    print("|---" * (2 + len(SIZES)) + "|")
    for file in sorted((TESTS / "scale").glob("phases_*.py")):
        for name, phase in importlib.import_module(f"scale.{file.stem}").PHASES.items():
            if not words or any(word in name for word in words):
                results = [phase(size) for size in SIZES]
                for figure in dict.fromkeys(key for result in results for key in result):
                    cells = " | ".join(shown(result.get(figure, "")) for result in results)
                    print(f"| {name} | {figure} | {cells} |", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
