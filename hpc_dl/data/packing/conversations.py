"""Turn the rows of a table into tokenized conversations, and those into packed samples."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.source import Item, Skipped, leave_out
from hpc_dl.data.packing.values import encode_array
from hpc_dl.data.text.chat import ChatEncoder, Example
from hpc_dl.data.text.schema import RowError, Schema
from hpc_dl.data.text.sequences import GROUP, INPUTS, best_fit, join, truncated

#: The columns of packed conversations, in the order of `join`.
COLUMNS = tuple(
    Column(name, "tokens", (f"{name}.npy",), label=name == "labels") for name in (*INPUTS, "labels")
)
#: The reasons under which the manifest lists examples that are too long.
TRUNCATED = "beyond --length"
DROPPED = "no answer starts within --length"


class Conversations(NamedTuple):
    """Reads the conversations of a table, for ``hpc-dl data pack`` and for the language job."""

    schema: Schema
    encoder: ChatEncoder
    options: PackOptions

    def examples(self, values: Mapping[str, Any] | Skipped, where: str) -> list[Example] | Skipped:
        """Return the examples in a row, or the reason why it is broken."""
        if isinstance(values, Skipped):
            return values
        if self.options.format in ("parquet", "arrow"):
            values = dict(_without_nulls(values))
        try:
            return self.encoder.encode(self.schema.conversation(values, self.options.roles))
        except RowError as error:
            return Skipped(f"{where}: {error}")

    def details(self) -> dict[str, Any]:
        """Return the entries for the manifest."""
        facts = {"chat_template": self.encoder.template, "packing": self.options.packs_examples}
        return {"conversations": facts, "length": self.options.length}

    def samples(self, rows: Iterable[Any]) -> Iterator[Item]:
        """Yield the sequences of some `Row` objects, and the rows that are broken."""
        length, left, before = self.options.length, iter(rows), 0
        while group := list(islice(left, GROUP)):
            kept: list[Example] = []
            for row in group:
                where = f"{row.path}, row {row.number}"
                if isinstance(found := self.examples(row.values, where), Skipped):
                    yield found, before
                    continue
                fitted = [truncated(example, length) for example in found]
                kept += filter(None, fitted)
                if dropped := fitted.count(None):
                    leave_out("example", where, DROPPED, dropped)
                pairs = zip(found, fitted, strict=True)
                if cut := sum(max(0, len(whole.tokens) - length) for whole, own in pairs if own):
                    leave_out("token", where, TRUNCATED, cut)
            if self.options.packs_examples:
                sequences = best_fit([len(example.tokens) for example in kept], length)
            else:
                sequences = [[number] for number in range(len(kept))]
            for count, numbers in enumerate(sequences):
                arrays = join([kept[n] for n in numbers], length, self.encoder.end).astype(np.int32)
                members = {
                    column.suffixes[0]: encode_array(array)
                    for column, array in zip(COLUMNS, arrays, strict=True)
                }
                done = before + (group[-1].done - before) * (count + 1) // len(sequences)
                yield Sample(f"{group[0].key}-{count}", members), done
            before = group[-1].done


def _without_nulls(value: Any) -> Any:
    """Remove the fields that a struct has only because other rows do, such as tools' arguments."""
    if isinstance(value, Mapping):
        return {key: _without_nulls(x) for key, x in value.items() if x is not None}
    return [_without_nulls(x) for x in value] if isinstance(value, list) else value


def describe_losses(details: Mapping[str, Any]) -> str:
    """Return how many examples a packed dataset has truncated and dropped."""
    groups = {group["reason"]: group for group in details.get("left_out", ())}
    cut = groups.get(TRUNCATED, {}).get("entries", 0)
    dropped = groups.get(DROPPED, {}).get("count", 0) + details.get("skipped", 0)
    return f"examples truncated to {details['length']:,} tokens: {cut:,}; dropped: {dropped:,}"
