"""Make exported weights loadable by a plain torch model, or say why they are not."""

from collections.abc import Iterator, Mapping
from typing import Any

from hpc_dl.checkpoint.export.global_model import exported_weights, nested_dicts
from hpc_dl.checkpoint.export.weights import Weights
from hpc_dl.checkpoint.format.reader import CheckpointFiles
from hpc_dl.checkpoint.format.shards import read_structure
from hpc_dl.checkpoint.format.tensors import has_safetensors_type, type_name
from hpc_dl.checkpoint.format.tree import AS, TENSOR, Json
from hpc_dl.checkpoint.state.model_metadata import PARAMETERS_KEY
from hpc_dl.core.text import shortened
from hpc_dl.errors import OptionError


def as_model(files: CheckpointFiles, part: str, weights: Weights) -> tuple[str, Weights] | None:
    """Name a list of tensors after the parameters of a model, if it has their shapes in order.

    Moving averages are often kept as such a list.

    Returns:
        The model's name, and its state with ``weights`` in place of its parameters; or None if
        ``weights`` has no list that fits exactly one model.

    Raises:
        OptionError: It has a list that fits, and also other tensors.
    """
    recorded = files.manifest.facts.get(PARAMETERS_KEY, {})
    lists: dict[str, list[Any]] = {}
    for name, tensor in weights.items():
        path, _, index = name.rpartition("/")
        if index == str(len(lists.get(path, ()))):
            lists.setdefault(path, []).append(tensor)
    if part in recorded or not lists:
        return None
    places = {"/".join(place): x for place, (_, x) in files.tensors().items()}
    for path, tensors in lists.items():
        fitting = {
            model: names
            for model, trained in recorded.items()
            for names in (list(trained), [name for name in trained if trained[name]])
            if [getattr(places.get(f"{model}/{name}"), "shape", None) for name in names]
            == [x.shape for x in tensors]
        }
        if len(fitting) != 1 and "model" not in fitting:
            continue
        model = "model" if "model" in fitting else next(iter(fitting))
        if len(tensors) != len(weights):
            if "param_groups" in dict(nested_dicts(_structure(files))).get((part,), ()):
                return None  # An optimizer's state is not a model.
            raise OptionError(
                f"{part} has other tensors besides the list {part}/{path}, which fits the "
                f"parameters of {model}; pass --part {part}/{path}, or the path of another list"
            )
        # Tensors are matched by their paths in the files, which tied weights share.
        own = (places[f"{model}/{name}"].key[0] for name in fitting[model])
        replaced = dict(zip(own, tensors, strict=True))
        paths = {place: x.key[0] for place, x in places.items()}
        return model, {
            name: replaced.get(paths.get(f"{model}/{name}", ""), x)
            for name, x in exported_weights(files, model)[0].items()
        }
    return None


def _structure(files: CheckpointFiles) -> Json:
    return files.manifest.union or read_structure(files.file(0))


def export_warnings(files: CheckpointFiles, part: str) -> Iterator[str]:
    """Yield the reasons why the export of an object is not what inference needs."""
    dicts = {"/".join(place): entries for place, entries in nested_dicts(_structure(files))}
    split = [key for key, node in dicts.get(part, {}).items() if _is_taken_apart(node)]
    if split:
        yield (
            f"the file format has only dense tensors of the usual types, so it has the components "
            f"of {shortened(split)}, under names such as {split[0]}/values. Load it with "
            "strict=False into a model that builds these tensors itself"
        )
    for name, entries in dicts.items():
        # A wrapper's state may have no groups, but that of every optimizer has shapes.
        groups = entries.get("param_groups", [] if "shapes" in entries else None)
        if isinstance(groups, list) and not name.startswith(f"{part}/") and name != part:
            options = (options for group in groups for _, options in nested_dicts(group))
            if any(each.get("train_mode") is True for each in (entries, *options)):
                yield (
                    f"{name} was saved with train_mode=True, so the model had its training "
                    "weights, not those that a schedule-free optimizer uses for evaluation. To "
                    f"export those, call {name}.eval() before the last checkpoint.save()"
                )


def _is_taken_apart(node: Json) -> bool:
    return isinstance(node, Mapping) and node.get(AS, [None])[0] == TENSOR


def check_safetensors_types(weights: Weights) -> None:
    """Refuse tensors that ``safetensors`` would load as bytes.

    Raises:
        OptionError: The format lacks the dtype of a tensor.
    """
    for name, tensor in weights.items():
        if not has_safetensors_type(tensor.dtype):
            dtype = type_name(tensor.dtype)
            cast = ", or --dtype float32 for complex64" if dtype == "complex128" else ""
            raise OptionError(
                f"{name} is {dtype}, which safetensors cannot store; pass --format dcp{cast}"
            )
