"""Fuzz one parser with atheris: ``python tools/fuzz/run.py TARGET [--seconds 600]``.

A finding is an input that raises anything but one of our errors with the file's name, needs more
than 2 GB, or takes more than five CPU seconds. The run continues after a finding, and saves one
input for each line that raises. The next run starts from the same corpus and the saved findings.
"""

import argparse
import json
import logging
import os
import random
import resource
import signal
import sys
import time
import traceback
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import atheris

with atheris.instrument_imports(include=["hpc_dl"]):
    from targets import ROOT, SEPARATOR, TARGETS, is_accepted

MEMORY, SECONDS_PER_INPUT = 2 * 10**9, 5
VALUES = [None, True, -1, 0, 1, 1.0, 0.5, 1e999, 2**31, 2**40, 2**63, 10**400, "", "\0", "\ud800"]
VALUES += [[], {}, [1] * 70]


class TooSlow(BaseException):
    """An input has exceeded its CPU time. No parser catches a ``BaseException``."""


def mutate(data: bytes, max_size: int, seed: int) -> bytes:
    """Mutate one part of an input, usually as JSON if it is JSON."""
    rng, parts = random.Random(seed), data.split(SEPARATOR)
    number = rng.randrange(len(parts))
    parts[number] = mutate_part(parts[number], rng)
    return SEPARATOR.join(parts)[:max_size]


def mutate_part(part: bytes, rng: random.Random) -> bytes:
    if part.startswith(b"{") and rng.random() < 0.9:
        try:
            return json.dumps(mutate_json(json.loads(part), rng)).encode()
        except (ValueError, RecursionError):
            pass
    if rng.random() < 0.05:  # libFuzzer rarely makes a number very large.
        at = rng.randint(0, len(part))
        return part[:at] + str(rng.choice(VALUES)).encode(errors="replace") + part[at:]
    return atheris.Mutate(part, len(part) + 64)


def mutate_json(node: Any, rng: random.Random) -> Any:
    if isinstance(node, dict | list) and node and rng.random() < 0.9:
        key = rng.choice(list(node) if isinstance(node, dict) else range(len(node)))
        if rng.random() < 0.05:
            del node[key]
        else:
            node[key] = mutate_json(node[key], rng)
        return node
    if isinstance(node, str) and rng.random() < 0.7:
        return mutate_part(node.encode(), rng).decode(errors="replace")
    if isinstance(node, int) and rng.random() < 0.5:
        return rng.choice([node - 1, node + 1, -node, 2 * node])
    return rng.choice(VALUES)


def interrupt(*_: object) -> None:
    raise TooSlow


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", choices=TARGETS)
    parser.add_argument("--seconds", type=float, default=600, help="CPU time")
    parser.add_argument("--out", type=Path, default=ROOT / "build/fuzz")
    options = parser.parse_args()
    target, out = TARGETS[options.target], options.out / options.target
    corpus, findings = out / "corpus", out / "findings"
    for folder in (corpus, findings):
        folder.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)
    scratch, found, inputs, start = TemporaryDirectory(), set(), 0, time.process_time()

    def try_input(data: bytes) -> None:
        nonlocal inputs
        inputs += 1
        try:
            signal.setitimer(signal.ITIMER_PROF, SECONDS_PER_INPUT)
            is_accepted(target, data, Path(scratch.name))
        except (Exception, TooSlow) as error:
            signal.setitimer(signal.ITIMER_PROF, 0)
            frames = traceback.extract_tb(error.__traceback__)
            last = ([frame for frame in frames if "/hpc_dl/" in frame.filename] or frames)[-1]
            name = f"{type(error).__name__}-{Path(last.filename).stem}-{last.lineno}"
            if name not in found:
                found.add(name)
                (findings / name).write_bytes(data)
                print(f"finding {findings / name}: {error!r:.300}", flush=True)
        signal.setitimer(signal.ITIMER_PROF, 0)
        if (seconds := time.process_time() - start) > options.seconds:
            print(f"{len(found)} findings in {inputs} inputs and {seconds:.0f} CPU s", flush=True)
            scratch.cleanup()
            os._exit(bool(found))  # libFuzzer's own limits count wall time.

    logging.disable()
    signal.signal(signal.SIGPROF, interrupt)
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY, MEMORY))
    flags = ["-timeout=3600", "-report_slow_units=3600", "-rss_limit_mb=0", "-len_control=0"]
    arguments = [sys.argv[0], *flags, f"-artifact_prefix={out}/", str(corpus), str(findings)]
    atheris.Setup(arguments, try_input, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
