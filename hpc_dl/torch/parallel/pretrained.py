"""Find a pretrained model's files. Rank 0 alone talks to the Hub and reads their headers."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from hpc_dl.checkpoint.export.source import SourceWeights, list_tensors
from hpc_dl.errors import OptionError
from hpc_dl.world import broadcast_object, current

#: The options of ``from_pretrained`` that locate the files.
HUB_OPTIONS = ("revision", "token", "cache_dir", "local_files_only", "subfolder")


def _on_first_rank[T](name: str, function: Callable[[], T]) -> T:
    """Return rank 0's result on all ranks, or raise its error on all ranks."""
    result = None
    message = None
    if current().comm.rank == 0:
        try:
            result = function()
        except Exception as error:
            message = f"cannot load the model {name!r}: {error}"
    found: T
    found, message = broadcast_object((result, message))
    if message is not None:
        raise OptionError(message)
    return found


class Pretrained:
    """The files of a pretrained model."""

    def __init__(self, name: str, options: Mapping[str, Any]):
        """Locate or download the config, but no weights. Collective: every rank must call it."""
        self._name = name
        self.options = {key: options[key] for key in HUB_OPTIONS if key in options}
        self.folder = Path(_on_first_rank(name, self._fetch_config))

    def _fetch(self, file: str, required: bool = True) -> Any:
        from transformers.utils import cached_file

        lenient = {
            "_raise_exceptions_for_missing_entries": required,
            "_raise_exceptions_for_connection_errors": required,
        }
        return cached_file(self._name, file, **self.options, **lenient)

    def _fetch_config(self) -> str:
        path = self._fetch("config.json")
        if path is None:
            raise OptionError("it has no config.json")
        self._fetch("generation_config.json", required=False)
        return str(Path(path).parent)

    def weights(self, model: Any) -> SourceWeights:
        """Download the weights, and match them with the tensors of an unsplit model. Collective."""
        stored = _on_first_rank(self._name, partial(list_tensors, self._fetch))
        weights = SourceWeights(self.folder, stored)
        weights.match(model)
        _on_first_rank(self._name, partial(weights.check_ties, model))
        return weights
