"""Distributed inference in input order: the part of ``hvd.predict`` that needs no framework.

| module | job |
|---|---|
| ``loop`` | runs a rank's batches, in step with the other ranks |
| ``batches`` | the sources of batches, and their division among the ranks |
| ``outputs`` | checks the outputs of a batch, and copies them to the host |
| ``consistency`` | checks that the ranks have the same samples and model |
| ``team`` | the collectives |
| ``progress`` | the progress bar, and the position that ``hpc-dl status`` shows |
| ``gathering`` | keeps the result in memory, and gives it to every rank |
| ``directory`` | with ``to=``: the work directory, its continuation and its completion |
| ``journal`` | the files to which a rank appends until then |
| ``tables`` | converts outputs to Arrow, compares them, and writes Parquet |
"""

from hpc_dl.prediction.batches import Batch, Indexed, Stream
from hpc_dl.prediction.loop import predict

__all__ = ["Batch", "Indexed", "Stream", "predict"]
