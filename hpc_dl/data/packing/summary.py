"""The summary after conversion: the final columns, and the reports of what was left out."""

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from hpc_dl.data.image_folder import BROKEN
from hpc_dl.data.listing import decoded_name
from hpc_dl.data.packed.manifest import EMPTY, Column
from hpc_dl.data.packing.columns import MOST_CLASSES
from hpc_dl.data.packing.destination import LEFT_OUT, Receipt
from hpc_dl.data.packing.source import Omission, Source, leave_out
from hpc_dl.errors import DataError

log = logging.getLogger("hpc_dl")
#: The number of broken samples that are printed, and that the manifest names.
_SHOWN = 10
_REASONS = 100
#: The number of names that the manifest lists for each kind of omission.
_NAMES = 20


def omission_groups(omitted: Iterable[Omission]) -> list[dict[str, Any]]:
    """Group omissions by kind and reason, in the form that the manifest stores."""
    groups: dict[tuple[str, str], dict[str, Any]] = {}
    for each in omitted:
        empty = {"kind": each.kind, "reason": each.reason, "count": 0, "entries": 0, "names": []}
        group = groups.setdefault((each.kind, each.reason), empty)
        group["count"] += each.number
        group["entries"] += 1
        if len(group["names"]) < _NAMES:
            group["names"].append(each.name)
    return list(groups.values())


def describe_omissions(group: Mapping[str, Any]) -> str:
    """Describe one of the `omission_groups` in a line."""
    count, names = group["count"], group["names"][:5]
    more = f" and {group['entries'] - len(names):,} more" if group["entries"] > len(names) else ""
    noun = group["kind"] + ("" if count == 1 else "s")
    return f"{count:,} {noun} ({group['reason']}): {', '.join(names)}{more}"


def log_omissions(omitted: Sequence[Omission]) -> None:
    """Log what is not packed."""
    for expected, level in ((False, logging.WARNING), (True, logging.INFO)):
        groups = omission_groups(each for each in omitted if each.expected == expected)
        for group in groups[: 2 * _SHOWN]:
            log.log(level, "left out %s", describe_omissions(group))
        if groups[2 * _SHOWN :]:
            log.log(level, "left out more; %s will list everything", LEFT_OUT)


def omissions_file(omitted: Iterable[Omission], receipts: Iterable[Receipt]) -> bytes:
    """Return the complete list of what is not packed, with one item per line."""
    lines = [f"sample {reason}" for receipt in receipts for reason in receipt.reasons]
    lines += [f"{each.kind} {each.name}: {each.reason}" for each in omitted]
    text = "".join(line.replace("\n", "\\n") + "\n" for line in lines)
    return decoded_name(text).encode(errors="backslashreplace")


def skipped_samples(receipts: Sequence[Receipt], any_number: bool) -> dict[str, Any]:
    """Warn about skipped samples, and return their entry in the manifest.

    Raises:
        DataError: There are too many, or there are no others.
    """
    skipped = sum(receipt.skipped for receipt in receipts)
    total = skipped + sum(receipt.shard.samples for receipt in receipts)
    reasons = [reason for receipt in receipts for reason in receipt.reasons][:_REASONS]
    if not total:
        raise DataError("the source has no samples; pass the directory or file with the data")
    for reason in reasons[:_SHOWN]:
        log.warning("left out %s", reason)
    if skipped == total:
        raise DataError(f"all {total} samples are broken; the first is {reasons[0]}")
    if skipped > BROKEN + total // 100 and not any_number:
        raise DataError(
            f"{skipped} of {total} samples are broken; the first is {reasons[0]}. Repair them, or "
            "resume with --skip-broken"
        )
    return {"skipped": skipped, "skipped_reasons": reasons} if skipped else {}


def final_columns(source: Source, receipts: Sequence[Receipt]) -> tuple[Column, ...]:
    """Return the columns with the suffixes that occur; classes without names get their numbers.

    Raises:
        DataError: A class has a number for which there is no name.
    """
    highest: dict[str, int] = {}
    for receipt in receipts:
        for suffix, number in receipt.suffixes.items():
            highest[suffix] = max(number, highest.get(suffix, -1))
    declared = list(source.columns)
    if source.column_of is not None:
        declared += [source.column_of(suffix) for suffix in highest if suffix != EMPTY]
    columns = []
    for column in merged(declared):
        if suffixes := tuple(suffix for suffix in column.suffixes if suffix in highest):
            count = max(highest[suffix] for suffix in suffixes) + 1
            classes = _classes(column, count) if column.type == "class" else ()
            columns.append(replace(column, suffixes=suffixes, classes=classes))
        else:
            leave_out("column", column.name, "it has no values", expected=True)
    return tuple(columns)


def _classes(column: Column, count: int) -> tuple[str, ...]:
    if count > (len(column.classes) or MOST_CLASSES):
        raise DataError(
            f"the column {column.name} has the class {count - 1}, but {len(column.classes)} "
            "classes have names, which count from 0; remove the directory, and pack with more "
            f"--class-names or with --label {column.name}:integer"
        )
    return column.classes or tuple(map(str, range(count)))


def merged(columns: Iterable[Column]) -> list[Column]:
    """Merge columns of equal name and type; on a name clash, use the suffix as the name."""
    found: dict[tuple[str, str], Column] = {}
    for column in columns:
        if (known := found.get((column.name, column.type))) is None:
            taken = any(name == column.name for name, _ in found)
            known = replace(column, name=column.suffixes[0]) if taken else column
        suffixes = tuple(dict.fromkeys([*known.suffixes, *column.suffixes]))
        found[column.name, column.type] = replace(known, suffixes=suffixes)
    return list(found.values())
