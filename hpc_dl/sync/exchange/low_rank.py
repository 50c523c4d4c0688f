"""PowerSGD on the host, in the memory of the bucket and the residual."""

from collections.abc import Iterator
from typing import cast

import numpy as np

from hpc_dl.compress import Floats, Round, Step
from hpc_dl.compress.powersgd import Factors, MatrixOps, PowerSgd
from hpc_dl.compress.residual import Float32Residual
from hpc_dl.sync.exchange.base import Exchange, StepState
from hpc_dl.sync.exchange.rounds import RoundsExchange


class LowRankExchange(RoundsExchange):
    """Gives the bytes of a ``RoundsExchange`` with fewer passes over the memory, and no new one.

    The factors tell whether a step counts before the residual is written, so that needs no copy.
    """

    def _with_input(self, bucket: Floats, new: StepState) -> StepState:
        return new._replace(residual=cast(Float32Residual, self.residual).values)

    _corrected = Exchange._corrected

    def _average(
        self, bucket: Floats, new: StepState, step: Step, finite: bool
    ) -> tuple[int, bool]:
        compressor, ops = cast(PowerSgd, self.scheme.compressor), MatrixOps()
        residual, found = cast(Floats, new.residual), list[Factors]()

        def rounds() -> Iterator[Round]:
            factorise = compressor.factorise(ops, bucket, new.compressor, self.unit, step)
            found.append((yield from factorise))

        bucket += residual if finite else np.nan
        sent = self._combine(rounds())
        with np.errstate(all="ignore"):
            is_sure = found[0].is_finite()
            rest = residual if is_sure else np.empty_like(residual)
            found[0].expand(ops, bucket, bucket, rest)
        counts = is_sure or self.memory.is_finite(bucket)
        if counts and not is_sure:
            residual[:] = rest
        return sent, counts
