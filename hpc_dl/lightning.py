"""Lightning integration: a strategy, a logger, and checkpoints that resume mid-epoch.

Example::

    from hpc_dl.lightning import CheckpointCallback

    trainer = Trainer(strategy="hpc_dl", callbacks=[CheckpointCallback("run/checkpoints")])
"""

from hpc_dl.torch.lightning import CheckpointCallback, HpcDlStrategy, ReportLogger

__all__ = ["CheckpointCallback", "HpcDlStrategy", "ReportLogger"]
