"""Transformers integration: checkpoint and exit on preemption, then resume.

from hpc_dl.transformers import CheckpointCallback, last_checkpoint

trainer = Trainer(model, args, train_dataset=data, callbacks=[CheckpointCallback()])
trainer.train(resume_from_checkpoint=last_checkpoint(args.output_dir))
"""

from hpc_dl.errors import MissingComponentError

try:
    import transformers  # noqa: F401
except ImportError as error:
    raise MissingComponentError(
        f"hpc_dl.transformers needs Transformers ({error}); run `pip install "
        "'hpc_dl[transformers]'`"
    ) from error

from hpc_dl.torch.transformers.callback import CheckpointCallback
from hpc_dl.torch.transformers.checkpoints import last_checkpoint

__all__ = ["CheckpointCallback", "last_checkpoint"]
