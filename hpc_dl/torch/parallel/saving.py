"""Write a model on a mesh as a directory for ``from_pretrained``.

The weights are streamed from a checkpoint, so no rank holds them all.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule

from hpc_dl.checkpoint.export.global_model import exported_weights
from hpc_dl.checkpoint.export.pretrained import MAX_SHARD_BYTES, PretrainedExport
from hpc_dl.checkpoint.export.tokenizer import copy_tokenizer, source_folder, tokenizer_mismatch
from hpc_dl.checkpoint.export.weights import FLOAT_TYPES
from hpc_dl.checkpoint.format.files import make_folder, remove_folder
from hpc_dl.checkpoint.format.reader import CheckpointFiles
from hpc_dl.checkpoint.format.tree import Flat, flatten
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.checkpoint.ranks.coordination import Ranks, ranks_of
from hpc_dl.checkpoint.saving.save import write_to_store
from hpc_dl.checkpoint.saving.snapshot import split_by_memory, wrap_device_tensors
from hpc_dl.checkpoint.state.model_metadata import FrozenBase, describe_model
from hpc_dl.checkpoint.state.workers import WORKER
from hpc_dl.checkpoint.store import Store
from hpc_dl.core.hub import tokenizer_files
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.world import CallSignature, current

log = logging.getLogger("hpc_dl")
#: The most ranks that write the model's files.
WRITERS = 8


class Tokenizer(Protocol):
    """A tokenizer or processor of Transformers, or another object that saves itself like them."""

    def save_pretrained(self, save_directory: str, /) -> object:
        """Write the object's files into a directory."""


def save_pretrained(
    model: Any,
    folder: Path,
    tokenizer: Tokenizer | None = None,
    merge: bool = False,
    dtype: torch.dtype | None = None,
    max_shard_size: int | str = "5GB",
) -> None:
    """Write a ``ParallelModel``, whose method of this name documents the arguments. Collective."""
    description = describe_model(model.module)
    if description is None:
        raise UnsupportedError(
            f"save_pretrained() needs a model of Transformers, not a {type(model.module).__name__}"
            "; save a checkpoint, and convert it with `hpc-dl checkpoint export`"
        )
    from transformers.utils.hub import convert_file_size_to_int

    type_name = None if dtype is None else str(dtype).removeprefix("torch.")
    if type_name not in (None, *FLOAT_TYPES):
        raise OptionError(f"save_pretrained(dtype={dtype!r}): give a floating-point torch.dtype")
    if merge and not description.adapters:
        raise OptionError("save_pretrained(merge=True): the model has no peft adapter to merge")
    if tokenizer is not None and not hasattr(tokenizer, "save_pretrained"):
        raise OptionError(
            f"save_pretrained(tokenizer=...) got a {type(tokenizer).__name__}; pass a tokenizer or "
            "processor of Transformers"
        )
    if any(getattr(p, WORKER).weights_differ() for p in model.parameters() if hasattr(p, WORKER)):
        raise OptionError(
            "save_pretrained(): between the rounds of a strategy each worker has its own weights; "
            "call optimizer.finish() first"
        )
    limit = convert_file_size_to_int(max_shard_size)

    def write_tokenizer(_: None) -> None:
        if tokenizer is not None:
            tokenizer.save_pretrained(str(folder))
            return
        source = model.source
        if source is None or not tokenizer_files(source):
            source = source_folder(description)
        # The script may have saved its own tokenizer there already.
        if source is not None and tokenizer_files(source) and not tokenizer_files(folder):
            if reason := tokenizer_mismatch(description, source):
                log.warning("the saved tokenizer may be outdated: %s; pass tokenizer=", reason)
            copy_tokenizer(source, folder)

    with job_ranks(folder) as ranks:
        write_model(model.module, folder, ranks, None, merge, type_name, limit)
        ranks.run_and_reduce("saving the tokenizer", lambda: None, finish=write_tokenizer)


@contextmanager
def job_ranks(folder: Path) -> Iterator[Ranks]:
    """Yield the ranks of the job, once all of them have come to write the same directory."""
    group = current().group
    group.agree(CallSignature("save_pretrained", str(folder)))
    ranks = ranks_of(group.comm)
    try:
        yield ranks
    finally:
        ranks.close()


def write_model(
    module: nn.Module,
    folder: Path,
    ranks: Ranks,
    checkpoint: Path | None = None,
    merge: bool = False,
    dtype: str | None = None,
    max_shard_bytes: float = MAX_SHARD_BYTES,
) -> None:
    """Write a Transformers model or its adapter, without a tokenizer. Collective.

    Args:
        module: This rank's part of the model.
        ranks: The ranks that hold the model.
        checkpoint: A checkpoint with the current weights as ``model``; None saves a temporary one.

    Raises:
        CheckpointError: On all ranks, if the model cannot be written.
    """
    description, base = describe_model(module), FrozenBase.of(module)
    assert description is not None
    what, scratch = f"writing {folder}", folder / ".partial"
    writers = min(ranks.size, WRITERS)
    export: PretrainedExport | None = None

    def prepare(unfrozen: list[str]) -> list[str]:
        if base is not None and folder.resolve() == Path(base.folder).resolve():
            raise OptionError("it holds the frozen base model; pass another directory")
        make_folder(folder)
        return unfrozen

    def state() -> Flat:
        flat = flatten({"model": part_of("model", module).state()})
        on_host, on_device = split_by_memory(flat.tensors)
        both = {**on_host, **wrap_device_tensors(on_device, None, ranks.size > 1)}
        return flat._replace(tensors={path: both[path] for path in flat.tensors})

    def plan() -> None:
        nonlocal export
        if ranks.rank < writers:
            assert checkpoint is not None
            files = CheckpointFiles(checkpoint, Store(checkpoint.parent).entry(checkpoint).manifest)
            export = PretrainedExport(
                exported_weights(files, "model")[0],
                description._replace(unfrozen=unfrozen),
                dtype,
                max_shard_bytes,
                adapter_only=bool(description.adapters) and not merge,
                model_class=_custom_class(module),
            )

    def describe(_: None) -> None:
        assert export is not None
        export.write_description(folder)

    def write() -> None:
        if export is not None:
            export.write_weights(folder, ranks.rank, writers)

    # Each stage of a pipeline knows only its own parameters.
    unfrozen = ranks.run_and_reduce(
        what, lambda: list(description.unfrozen), lambda a, b: sorted({*a, *b}), prepare
    )
    try:
        if checkpoint is None:
            checkpoint = write_to_store(0, state, Store(scratch), ranks, {}).folder
        ranks.run_and_reduce(what, plan, finish=describe)
        ranks.run_and_reduce(what, write)
    finally:
        if ranks.rank == 0:
            remove_folder(scratch)


def _custom_class(module: Any) -> type | None:
    """Return the class of a model that was loaded with ``trust_remote_code=True``."""
    model = module.get_base_model() if hasattr(module, "get_base_model") else module
    kind = next(c for c in type(model).__mro__ if not issubclass(c, FSDPModule))
    return kind if kind.__module__.startswith("transformers_modules.") else None
