"""The ``torch.distributed`` backend ``hpc_dl``."""
