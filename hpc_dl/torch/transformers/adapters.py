"""Save the trained tensors of a model of which the Trainer saves only a PEFT adapter.

Scripts also unfreeze norms, embeddings or a head, and batch normalization updates its statistics.
The adapter's file has none of these, so a resumed run would return to their pretrained values.
"""

import logging
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from hpc_dl.core.text import shortened
from hpc_dl.errors import UnsupportedError
from hpc_dl.training.compiled_names import uncompiled_keys

log = logging.getLogger("hpc_dl")

_FILE = "hpc_dl_trained.safetensors"


def check_trained(trainer: Any) -> None:
    """Check that a checkpoint can hold all that a sharded model with an adapter trains.

    Raises:
        UnsupportedError: It trains parameters outside its adapters.
    """
    model = trainer.model
    # DeepSpeed saves the trained parameters itself.
    if not hasattr(model, "peft_config") or trainer.is_deepspeed_enabled:
        return
    if _has_whole_adapter(trainer):
        return
    # PEFT keys its parameters by the adapter's name, and may add biases and embeddings.
    saved = {*model.peft_config, "_flat_param"}  # The contents of FSDP's flat ones are unknown.
    if any(getattr(config, "bias", "none") != "none" for config in model.peft_config.values()):
        saved.add("bias")
    layers = [getattr(model, f"get_{x}_embeddings", lambda: None)() for x in ("input", "output")]
    embeddings = {id(p) for layer in layers if layer is not None for p in layer.parameters()}
    lost = [
        name
        for name, p in model.named_parameters()
        if p.requires_grad and id(p) not in embeddings and saved.isdisjoint(name.split("."))
    ]
    if lost:
        raise UnsupportedError(
            f"the checkpoints of a sharded PEFT model hold only its adapter, so they would lose "
            f"the training of {shortened(lost, 2)}. List their modules in the adapter's "
            "modules_to_save, or freeze them"
        )


def save_trained(trainer: Any, checkpoint: Path) -> None:
    """Write the tensors that training changes, the adapter's included, into a checkpoint."""
    if not trainer.args.should_save or not _has_whole_adapter(trainer):
        return
    model = trainer.model
    # A parameter that has been frozen since it was trained still has optimizer state.
    stepped = getattr(trainer.optimizer, "state", {})
    tensors = {name: p for name, p in model.named_parameters() if p.requires_grad or p in stepped}
    persistent = model.state_dict().keys()
    for name, buffer in model.named_buffers():
        # Integer buffers other than counters hold the weights of a quantized base model.
        if name in persistent and (buffer.is_floating_point() or not buffer.ndim):
            tensors[name] = buffer
    copies = {
        name: tensor.detach().to("cpu", copy=True).contiguous()
        for name, tensor in uncompiled_keys(tensors).items()
    }
    checkpoint.mkdir(parents=True, exist_ok=True)
    save_file(copies, checkpoint / _FILE)


def load_trained(trainer: Any, checkpoint: Path) -> None:
    """Load the file of `save_trained`, if the checkpoint has one."""
    if not (checkpoint / _FILE).exists() or not _has_whole_adapter(trainer):
        return
    own = uncompiled_keys(dict([*trainer.model.named_parameters(), *trainer.model.named_buffers()]))
    unmatched = []
    with torch.no_grad():
        for name, saved in load_file(checkpoint / _FILE).items():
            if name in own and own[name].shape == saved.shape:
                own[name].copy_(saved)
            else:
                unmatched.append(name)
    if unmatched and trainer.args.process_index == 0:
        log.warning(
            "the run may not resume exactly from %s: the model has no tensor with the name and "
            "shape of %s",
            checkpoint,
            unmatched[0],
        )


def _has_whole_adapter(trainer: Any) -> bool:
    """Return whether the model has an adapter, and each rank has all of its tensors."""
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        return False
    return hasattr(trainer.model, "peft_config") and not any(
        hasattr(p, "device_mesh") for p in trainer.model.parameters() if p.requires_grad
    )
