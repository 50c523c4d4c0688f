"""Write and read the format of ``torch.distributed.checkpoint`` (DCP).

A DCP directory has a pickled ``.metadata`` file that locates each chunk of each tensor, and data
files in which every chunk is the output of ``torch.save``. torch's own reader unpickles the
metadata without restrictions. Ours unpickles nothing: it parses both kinds of file as data.
"""

import inspect
import io
import math
import warnings
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from hpc_dl.checkpoint.export.pickle_parser import InertObject, Name, parse
from hpc_dl.checkpoint.format.files import disk_error
from hpc_dl.checkpoint.format.layouts import TensorComponents
from hpc_dl.checkpoint.format.reader import Box, CheckpointFiles, FileRange, TensorInFiles, restored
from hpc_dl.checkpoint.format.tensors import Array, type_of
from hpc_dl.checkpoint.format.tree import tensor_of, torch_type
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.checkpoint.parts.base import leaves_of
from hpc_dl.checkpoint.parts.on_torch import BY_NAME, NAMES, Optimizer, by_name
from hpc_dl.checkpoint.ranks.coordination import job_group
from hpc_dl.checkpoint.state.script_code import with_code
from hpc_dl.checkpoint.state.tracked import HasNames
from hpc_dl.checkpoint.state.workers import inner_state
from hpc_dl.core.arrays import StoredTensor
from hpc_dl.errors import CheckpointError, OptionError
from hpc_dl.training.compiled_names import uncompiled_keys, uncompiled_name

METADATA = ".metadata"
#: The names that may occur in DCP's files, by module.
_RECORDS = {
    "torch.distributed.checkpoint.metadata": {
        *("Metadata", "MetadataIndex", "StorageMeta", "TensorProperties", "_MEM_FORMAT_ENCODING"),
        *("TensorStorageMetadata", "ChunkStorageMetadata", "BytesStorageMetadata"),
    },
    "torch.distributed.checkpoint.filesystem": {"_StorageInfo"},
    "torch.serialization": {"_get_layout"},
    "pathlib": {"PosixPath", "WindowsPath"},
    "pathlib._local": {"PosixPath", "WindowsPath"},
    "collections": {"OrderedDict"},
    "builtins": {"getattr"},  # Python before 3.11.5 pickles the members of enums with it.
    "torch._utils": {"_rebuild_tensor_v2", "_rebuild_tensor_v3", "_rebuild_parameter"},
    "torch.storage": {"UntypedStorage"},
}
_DTYPES = {name: x for name, x in vars(torch).items() if isinstance(x, torch.dtype)}
_STORAGES = {name: dtype for dtype, name in torch.storage._dtype_to_storage_type_map().items()}
_RECORDS["torch"] = {"Size", *_DTYPES, *_STORAGES}
_ALLOWED = {Name(module, name) for module, names in _RECORDS.items() for name in names}


def _read_saved(data: io.BytesIO) -> Any:
    """Read the tensors and plain values in the output of ``torch.save``."""
    with zipfile.ZipFile(data) as archive:
        if any(entry.compress_type != zipfile.ZIP_STORED for entry in archive.infolist()):
            raise ValueError("it is compressed")
        files = {name.partition("/")[2]: name for name in archive.namelist()}

        def build(x: Any) -> Any:
            if type(x) is dict:
                return {key: build(value) for key, value in x.items()}
            if type(x) in (list, tuple):
                return type(x)(map(build, x))
            if isinstance(x, Name):
                return _DTYPES[x.name]
            if not isinstance(x, InertObject):
                return x
            if x.name == "_rebuild_parameter":
                return build(x.arguments[0])
            storage, offset, shape, strides, _, _, *rest = x.arguments
            _, kind, key, *_ = storage.arguments
            dtype = build(rest.pop(0)) if x.name == "_rebuild_tensor_v3" else _STORAGES[kind.name]
            if any(rest):
                raise ValueError("it is a conjugated or negated view")
            raw = bytearray(archive.read(files[f"data/{key}"]))
            flat = torch.frombuffer(raw, dtype=dtype) if raw else torch.empty(0, dtype=dtype)
            return flat.as_strided(shape, strides, offset)  # This checks the bounds.

        return build(parse(archive.read(files["data.pkl"]), _ALLOWED))


class _Item(NamedTuple):
    """The location of a chunk or of a value that is not a tensor."""

    key: str
    path: Path
    offset: int
    length: int

    def load(self) -> Any:
        try:
            with self.path.open("rb") as file:
                file.seek(self.offset)
                data = io.BytesIO(file.read(self.length))
        except OSError as error:
            raise disk_error("read", self.path, error) from error
        try:
            return _read_saved(data)
        except Exception as error:  # The errors for damaged data have no common base class.
            raise CheckpointError(
                f"{self.path}: {self.key} is damaged, or is neither a tensor nor a plain value "
                f"({type(error).__name__}); use another checkpoint"
            ) from error


class _Chunk(NamedTuple):
    """The elements of a chunk, with the method of ``TensorFile`` that `TensorInFiles` calls."""

    elements: Array

    def read_elements(self, name: str, first: int, array: Array) -> None:
        array[:] = self.elements[first : first + len(array)]


class DcpReader:
    """A DCP checkpoint that is open for reading. It caches the chunks of one tensor at a time.

    Attributes:
        tensors: The tensors, by their position in the nested state.

    Raises:
        CheckpointError: The metadata is unreadable, or is not that of DCP.
    """

    def __init__(self, folder: Path):
        self.tensors: dict[tuple[str, ...], TensorInFiles] = {}
        self.prefetched: dict[Any, Any] = {}
        """Always empty; `TensorInFiles` looks here first."""
        self._folder = folder
        self._entries: dict[tuple[Any, ...], TensorInFiles | _Item] = {}
        self._chunks: list[tuple[_Item, tuple[int, ...], str]] = []
        self._cached_key, self._cached = "", dict[int, _Chunk]()
        path = folder / METADATA
        try:
            self._index(parse(path.read_bytes(), _ALLOWED).state)
        except OSError as error:
            raise disk_error("read", path, error) from error
        except Exception as error:  # A damaged pickle can raise almost anything.
            raise CheckpointError(
                f"{path} cannot be read ({error}); pass a directory that "
                "torch.distributed.checkpoint.save wrote with its default options"
            ) from error

    def _index(self, metadata: Mapping[str, Any]) -> None:
        items = {}
        for index, location in metadata["storage_data"].items():
            key, offsets = index.state["fqn"], index.state.get("offset")
            file, offset, length = (
                location.state[k] for k in ("relative_path", "offset", "length")
            )
            if location.state.get("transform_descriptors"):
                raise ValueError(f"{key} is compressed")
            if Path(file).name != file:
                raise ValueError(f"{key} is stored outside the directory, in {file}")
            items[key, offsets] = _Item(key, self._folder / file, offset, length)
        for key, entry in metadata["state_dict_metadata"].items():
            place = tuple((metadata.get("planner_data") or {}).get(key, (key,)))
            if entry.name == "BytesStorageMetadata":
                self._entries[place] = items[key, None]
            else:
                tensor = self._tensor(key, entry.state, items)
                self._entries[place] = self.tensors[tuple(map(str, place))] = tensor

    def _tensor(
        self, key: str, entry: Mapping[str, Any], items: Mapping[Any, _Item]
    ) -> TensorInFiles:
        shape, dtype, boxes = entry["size"], entry["properties"].state[0].name, []
        for chunk in entry["chunks"]:
            offsets, sizes = chunk.state["offsets"], chunk.state["sizes"]
            if elements := math.prod(sizes):
                boxes.append(Box(offsets, sizes, [FileRange(len(self._chunks), key, 0, elements)]))
                self._chunks.append((items[key, offsets], sizes, dtype))
        if sum(math.prod(box.shape) for box in boxes) != math.prod(shape):
            raise ValueError(f"the chunks of {key} do not add up to its shape")
        files = cast(CheckpointFiles, self)
        return TensorInFiles(shape, type_of(dtype), lambda *_: boxes, files, "torch", key=(key, 0))

    def file(self, number: int) -> _Chunk:
        """Return a chunk, as `CheckpointFiles` returns a file."""
        item, shape, dtype = self._chunks[number]
        if item.key != self._cached_key:
            self._cached_key = item.key
            self._cached = {}
        if number not in self._cached:
            x = item.load()
            if not isinstance(x, torch.Tensor) or (x.shape, x.dtype) != (shape, torch_type(dtype)):
                raise CheckpointError(
                    f"{item.path}: {item.key} does not match {METADATA}; use another checkpoint"
                )
            flat = x.detach().contiguous().reshape(-1)
            self._cached[number] = _Chunk(flat.view(torch.uint8).numpy().view(type_of(dtype)))
        return self._cached[number]

    def state(self, part: str) -> dict[Any, Any]:
        """Return the nested state under a path such as ``app/model``; lists become dicts.

        Raises:
            OptionError: There is none.
        """
        path, found = tuple(part.split("/")), dict[Any, Any]()
        for place, entry in self._entries.items():
            if place[: len(path)] == path and len(place) > len(path):
                node = found
                for key in place[len(path) : -1]:
                    node = node.setdefault(key, {})
                node[place[-1]] = entry.load() if isinstance(entry, _Item) else entry
        if not found:
            raise OptionError.unknown("part", part, {str(place[0]) for place in self._entries})
        return found


def load_dcp(folder: str | Path, **things: object) -> None:
    """Load PyTorch models and optimizers from a ``torch.distributed.checkpoint`` directory.

    Each rank reads only the chunks that overlap its shards, so the layout may differ from the one
    that saved. Collective: every rank must call it.

    Nothing is unpickled, and parameter names are not translated. Compressed DCP checkpoints and
    flattened optimizer states are refused.

    Args:
        folder: The directory, with states in the form of torch's ``get_state_dict``.
        **things: The objects, by their keys in the saved state; a nested state takes a dict. An
            optimizer needs its model, which provides the parameter names.

    Raises:
        CheckpointError: The directory is unreadable, or its state belongs to other objects.
        OptionError: It lacks one of the keys.
    """
    reader, parts = DcpReader(Path(folder)), dict(leaves_of(part_of("", things)))
    for name, part in parts.items():
        state = reader.state(name)
        if isinstance(part, Optimizer):
            part.load(_optimizer_from_dcp(part, state))
        elif isinstance(part, HasNames):
            own, state = set(part.names()), uncompiled_keys(state)
            known = np.array([key in own for key in state], np.int32)
            group = job_group()
            with group.operation("checkpoint", "load_dcp"):
                known = group.comm.allreduce(known)  # Other stages may have the rest.
            unknown = {key for key, ranks in zip(state, known, strict=True) if not ranks}
            part.load({key: x for key, x in state.items() if key in own or key in unknown})
        else:
            raise CheckpointError(f"{name}: load_dcp takes only PyTorch models and optimizers")


def _optimizer_from_dcp(part: Optimizer, state: Mapping[str, Any]) -> dict[str, Any]:
    groups = state.get("param_groups", {})
    if not groups or not all(isinstance(number, int) for number in groups):
        raise CheckpointError(
            f"{part.name}: the state has no list of param_groups; save the result of "
            "get_state_dict, without flatten_optimizer_state_dict"
        )
    shapes = {name: list(p.shape) for model in part.models for name, p in model.named_parameters()}
    entries: dict[str, Any] = {}
    for number, group in groups.items():
        for name in group["params"]:
            entries[name] = {"group": number, "shape": shapes.get(uncompiled_name(name))}
            if name in state.get("state", {}):
                entries[name]["state"] = state["state"][name]
    return {"param_groups": [groups[number] for number in sorted(groups)], BY_NAME: entries}


def optimizers_for_dcp(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's optimizers in the form of ``get_state_dict``, if they have names."""
    found = {}
    for part, saved in state.items():
        if isinstance(saved, dict) and "param_groups" in saved and {BY_NAME, NAMES} & saved.keys():
            entries = (saved if BY_NAME in saved else by_name(saved, saved[NAMES]))[BY_NAME]
            entries = uncompiled_keys(entries)
            found[part] = {
                "state": {
                    name: inner_state(x["state"]) for name, x in entries.items() if "state" in x
                },
                "param_groups": [
                    {**group, "params": [name for name, x in entries.items() if x["group"] == n]}
                    for n, group in enumerate(saved["param_groups"])
                ],
            }
    return {part: with_code(saved, {}, part) for part, saved in found.items()}  # It has no code.


def write_dcp(folder: Path, state: Mapping[str, Any]) -> None:
    """Write a nested state of `StoredTensor` objects, with one tensor in memory at a time.

    Raises:
        CheckpointError: The files cannot be written.
    """
    from torch.distributed.checkpoint.api import CheckpointException
    from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
    from torch.distributed.checkpoint.filesystem import FileSystemWriter
    from torch.distributed.checkpoint.state_dict_saver import save
    from torch.utils._pytree import tree_map

    sources: dict[int, StoredTensor] = {}

    def placeholder(value: Any) -> Any:
        if isinstance(value, TensorComponents):  # DCP has only dense tensors.
            return restored(value).to_dense()
        if not isinstance(value, StoredTensor):
            return value
        tensor = torch.empty(value.shape, dtype=torch_type(value.dtype), device="meta")
        sources[id(tensor)] = value
        return tensor

    class Planner(DefaultSavePlanner):
        def lookup_object(self, index: Any) -> Any:
            value = self.state_dict[index.fqn]
            return tensor_of("torch", sources[id(value)].read()) if id(value) in sources else value

    # torch 2.6 lacks the argument, and saves in one process whenever there is no process group.
    alone: dict[str, Any] = {}
    if "no_dist" in inspect.signature(save).parameters:
        alone["no_dist"] = True
    try:
        # The writer keeps all tensors of a file until it closes it, so each gets its own file.
        writer = FileSystemWriter(folder, single_file_per_rank=False, per_thread_copy_ahead=0)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is")  # "in a single process"
            warnings.filterwarnings("ignore", "TypedStorage is deprecated")  # from torch 2.6
            placeholders = tree_map(placeholder, dict(state))
            save(placeholders, storage_writer=writer, planner=Planner(), **alone)
    except CheckpointException as error:
        ((cause, _),) = error.failures.values()
        if isinstance(cause, OSError):
            raise disk_error("write", folder, cause) from error
        raise cause from None
