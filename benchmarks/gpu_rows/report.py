"""Print results as they are measured, and keep going after a failure."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager

import torch

import hpc_dl.torch as hvd


class Report:
    """The output of a benchmark. Each result is one line that starts with a label."""

    def __init__(self) -> None:
        self.failures = 0

    def line(self, text: str) -> None:
        """Print a line on rank 0."""
        if hvd.rank() == 0:
            print(text, flush=True)

    def row(self, label: str, text: str) -> None:
        """Print a result on rank 0."""
        self.line(f"{label:<36} {text}")

    def not_run(self, label: str, reason: str) -> None:
        """Print why a variant cannot run here."""
        self.row(label, f"not run: {reason}")

    @contextmanager
    def attempt(self, label: str) -> Iterator[None]:
        """Report and suppress an exception. A GPU that is too small does not count as a failure."""
        try:
            yield
        except torch.OutOfMemoryError:
            self.not_run(label, "out of GPU memory")
        except Exception as error:
            traceback.print_exc()
            self.row(label, f"FAILED: {type(error).__name__}")
            self.failures += 1
