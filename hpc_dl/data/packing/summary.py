"""What is known only when all samples are converted: the columns, and what was left out."""

import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from hpc_dl.data.image_folder import BROKEN
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packing.columns import MOST_CLASSES
from hpc_dl.data.packing.destination import Receipt
from hpc_dl.data.packing.source import Source
from hpc_dl.data.packing.tasks import REASONS
from hpc_dl.errors import DataError

log = logging.getLogger("hpc_dl")
#: So many reasons are printed.
_SHOWN = 10


def skipped_samples(receipts: Sequence[Receipt], any_number: bool) -> dict[str, Any]:
    """Warn of the samples that were left out, and return what the manifest says about them.

    Raises:
        DataError: there are too many, or there are no others.
    """
    skipped = sum(receipt.skipped for receipt in receipts)
    total = skipped + sum(receipt.shard.samples for receipt in receipts)
    reasons = [reason for receipt in receipts for reason in receipt.reasons][:REASONS]
    if not total:
        raise DataError("the source has no samples; give the folder or the file with the data")
    for reason in reasons[:_SHOWN]:
        log.warning("left out %s", reason)
    if skipped == total:
        raise DataError(f"all {total} samples are broken; the first is {reasons[0]}")
    if skipped > BROKEN + total // 100 and not any_number:
        raise DataError(
            f"{skipped} of {total} samples are broken; the first is {reasons[0]}. Repair them, or "
            "run the command again with --skip-broken, which resumes it"
        )
    return {"skipped": skipped, "skipped_reasons": reasons} if skipped else {}


def final_columns(source: Source, receipts: Sequence[Receipt]) -> tuple[Column, ...]:
    """Return the columns with the suffixes that occur; classes without names get their numbers.

    Raises:
        DataError: a class has a number for which there is no name.
    """
    highest: dict[str, int] = {}
    for receipt in receipts:
        for suffix, number in receipt.suffixes.items():
            highest[suffix] = max(number, highest.get(suffix, -1))
    declared = list(source.columns)
    if source.column_of is not None:
        declared += map(source.column_of, highest)
    columns = []
    for column in merged(declared):
        if suffixes := tuple(suffix for suffix in column.suffixes if suffix in highest):
            count = max(highest[suffix] for suffix in suffixes) + 1
            classes = _classes(column, count) if column.type == "class" else ()
            columns.append(replace(column, suffixes=suffixes, classes=classes))
    return tuple(columns)


def _classes(column: Column, count: int) -> tuple[str, ...]:
    if count > (len(column.classes) or MOST_CLASSES):
        raise DataError(
            f"the column {column.name} has the class {count - 1}, but {len(column.classes)} "
            "classes have names, which count from 0; remove the folder, and pack with more "
            f"--class-names or with --label {column.name}:integer"
        )
    return column.classes or tuple(map(str, range(count)))


def merged(columns: Iterable[Column]) -> list[Column]:
    """Join columns of the same name and type; one whose name is taken is named by its suffix."""
    found: dict[tuple[str, str], Column] = {}
    for column in columns:
        if (known := found.get((column.name, column.type))) is None:
            taken = any(name == column.name for name, _ in found)
            known = replace(column, name=column.suffixes[0]) if taken else column
        suffixes = tuple(dict.fromkeys([*known.suffixes, *column.suffixes]))
        found[column.name, column.type] = replace(known, suffixes=suffixes)
    return list(found.values())
