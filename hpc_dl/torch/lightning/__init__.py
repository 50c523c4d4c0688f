"""Lightning integration: a strategy, a logger, and checkpoints that resume mid-epoch.

from hpc_dl.lightning import CheckpointCallback

trainer = Trainer(strategy="hpc_dl", callbacks=[CheckpointCallback("run/checkpoints")])
"""

from hpc_dl.torch.lightning.checkpoint import CheckpointCallback
from hpc_dl.torch.lightning.report import ReportLogger
from hpc_dl.torch.lightning.strategy import HpcDlStrategy

__all__ = ["CheckpointCallback", "HpcDlStrategy", "ReportLogger"]
