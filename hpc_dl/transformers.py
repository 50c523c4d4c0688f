"""Transformers integration: checkpoint and exit on preemption, then resume.

Example::

    from hpc_dl.transformers import CheckpointCallback, last_checkpoint

    trainer = Trainer(model, args, train_dataset=data, callbacks=[CheckpointCallback()])
    trainer.train(resume_from_checkpoint=last_checkpoint(args.output_dir))
"""

from hpc_dl.torch.transformers import CheckpointCallback, last_checkpoint

__all__ = ["CheckpointCallback", "last_checkpoint"]
