"""Selection of a table's columns and labels, and inference of their types and classes."""

import logging
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from hpc_dl.data.listing import normalise_name, shortened
from hpc_dl.data.packed.manifest import Column, ColumnType
from hpc_dl.data.packing.options import PackOptions, named_types, unknown_column
from hpc_dl.data.packing.values import IMAGE_ENDINGS, image_column, refuse_pickle
from hpc_dl.errors import DataError, OptionError

log = logging.getLogger("hpc_dl")

#: Columns that are labels unless some are named.
LABEL_NAMES = ("label", "labels", "class", "target", "fine_label")
#: Words in the names of images that are masks.
_MASK_WORDS = {"mask", "masks", "seg", "segmentation", "annotation"}
MOST_CLASSES = 1 << 20
#: Integer labels with these words in their name are classes. Others may be regression targets,
#: which is likely enough for a warning if they have more than `_MANY_CLASSES` values.
_CLASS_WORDS, _MANY_CLASSES = re.compile("label|class|categor", re.IGNORECASE), 20
_NUMBER, _NEGATIVE = re.compile(r"[-+]?[0-9]+(\.[0-9]+)?"), re.compile(r"-[0-9]+")
#: Labels that probably mean "unknown", although NA may also be North America.
_MISSING_LABELS = {"na", "n/a", "#n/a", "<na>", "nan", "null", "?", "-"}
#: Type -> the ending of its members. The first column with one of `_BARE` has no name before it.
_ENDINGS = {"class": "cls", "text": "txt", "array": "npy", "tokens": "npy", "bytes": "bin"}
_BARE = ("image", "class", "text", "tokens")


class Found(NamedTuple):
    """A column as it was found in the source."""

    type: ColumnType
    classes: tuple[str, ...] = ()
    """The class names, if the source has any."""
    dtype: str | None = None
    """The element type of an array column."""
    name: str | None = None
    """A better name than the source's."""
    label: bool = False
    """Whether it is a label by the conventions of its format, like ``y`` next to ``x``."""


class Field(NamedTuple):
    """A source column that is selected for packing."""

    source: str
    column: Column
    prefix: str
    """The prefix of its members' suffixes."""
    dtype: str | None
    by_name: bool = False
    """Whether its values are the names of classes, not their numbers."""
    signed: bool = False
    """Whether its values are -1 and +1, for the classes 0 and 1."""
    image: ColumnType | None = None
    """``image`` or ``mask``, if its values are images that are stored as arrays."""


def is_mask_name(name: str) -> bool:
    """Return whether an image column's name indicates masks, which must not be interpolated."""
    return name.lower() in LABEL_NAMES or not _MASK_WORDS.isdisjoint(
        re.split(r"[\W_]", name.lower())
    )


def choose_columns(found: Mapping[str, Found], options: PackOptions) -> dict[str, Column]:
    """Return the columns to pack by their source names, without suffixes or classes yet.

    Raises:
        OptionError: An option names a column that does not exist.
    """
    labels, others = named_types(options.label), named_types(options.column)
    aliases = {each.name: name for name, each in found.items() if each.name}
    for name in (*labels, *others):
        if name not in found and name not in aliases:
            raise unknown_column(name, found)
    labels, others = (
        {name if name in found else aliases[name]: kind for name, kind in chosen.items()}
        for chosen in (labels, others)
    )
    columns = {}
    for name, each in found.items():
        if others and name not in others and name not in labels:
            continue
        shown = each.name if each.name and each.name not in found else name
        mask = each.type == "image" and is_mask_name(shown)
        usual = mask or each.label or bool(each.classes) or shown.lower() in LABEL_NAMES
        label = name in labels if labels else usual
        as_label: dict[str, ColumnType] = {"image": "mask", "text": "class", "integer": "class"}
        kind = as_label.get(each.type, each.type) if label or mask else each.type
        kind = labels.get(name) or others.get(name) or kind
        if options.tokenizer is not None and kind == "text" and not label:
            kind = "tokens"
        if each.type == "bytes":
            refuse_pickle(name.replace("_", "."), f"the column {name}")
        columns[name] = Column(shown, kind, (), label)
    return columns


def make_fields(
    found: Mapping[str, Found],
    columns: Mapping[str, Column],
    values_of: Callable[[str], Collection[Any]],
    options: PackOptions,
) -> list[Field]:
    """Assign suffixes and class names to the selected columns.

    Args:
        found: The columns of the table.
        columns: From `choose_columns`.
        values_of: Returns the different values in a column of classes.
        options: With the names of classes, if they are given.

    Raises:
        DataError: The values of a column are no classes.
        OptionError: Class names are given, and no column has classes.
    """
    fields, taken, given = [], Counter[str](), options.class_names
    typed = {name for name, kind in named_types([*options.column, *options.label]).items() if kind}
    for name, column in columns.items():
        kind, classes, by_name, signed = column.type, tuple[str, ...](), False, False
        if kind == "class":
            values = {value for value in values_of(name) if not is_unlabeled(value)}
            names, inferred = given or found[name].classes, typed.isdisjoint((name, column.name))
            if values == {-1, 1} and not found[name].classes and len(given) in (0, 2):
                classes, signed = given or ("-1", "1"), True
            elif inferred and not names and _is_regression_target(column.name, values):
                kind = "integer"
            else:
                classes, by_name = _classes(name, values, names)
            given = ()
        stem = re.sub(r"[^a-z0-9_]+", "_", column.name.lower()).strip("_")[:24] or "column"
        taken[stem + "."] += 1
        taken[kind] += 1
        prefix = f"{stem}." if taken[stem + "."] == 1 else f"{stem}-{taken[stem + '.']}."
        prefix = "" if kind in _BARE and taken[kind] == 1 else prefix
        endings = IMAGE_ENDINGS if kind in ("image", "mask") else [_ENDINGS.get(kind, "json")]
        suffixes = tuple(prefix + ending for ending in endings)
        made = Column(column.name, kind, suffixes, column.label, classes)
        if (stored := image_column(made, options)) is not made:
            # Tokens have the bare suffix "npy".
            prefix = prefix or f"{stem}."
            stored = replace(stored, suffixes=(f"{prefix}npy",))
        image = kind if stored is not made else None
        fields.append(Field(name, stored, prefix, found[name].dtype, by_name, signed, image))
    if given:
        raise OptionError("--class-names needs a class column; select one with --label NAME:class")
    return fields


def keeps_rows(columns: Mapping[str, Column], options: PackOptions) -> bool:
    """Return whether each row stays a sample, in which all text columns are tokenized."""
    return len(options.column) > 1 or any(
        column.label or column.type == "image" for column in columns.values()
    )


def text_column(columns: Mapping[str, Column], options: PackOptions) -> str | None:
    """Return the column to concatenate and cut into samples, or None if each row is a sample.

    It guesses the column, so only packs that began with it use it for that; see `find_schema`.

    Raises:
        OptionError: There is a tokenizer, but not exactly one text column.
    """
    texts = [name for name, column in columns.items() if column.type == "tokens"]
    if options.tokenizer is None:
        return None
    if not texts:
        raise OptionError(
            "--tokenizer needs a text column, but there is none among "
            f"{shortened(list(columns))}; select one with --column NAME:text"
        )
    if keeps_rows(columns, options):
        if options.length != PackOptions.length:
            raise OptionError(
                "--length applies only to concatenated text, but each row stays a sample because "
                f"it has labels or images; omit it, or pack only the text with --column {texts[0]}"
            )
        return None
    if len(texts) > 1 and "text" not in texts:
        raise OptionError(f"{shortened(texts)} all hold text; select the one to pack with --column")
    return "text" if "text" in texts else texts[0]


def is_unlabeled(value: object) -> bool:
    """Return whether a value in a column of classes is missing: null, NaN or a blank string."""
    if isinstance(value, str):
        return not value.strip()
    return value is None or (isinstance(value, float) and value != value)


def class_name(value: object) -> str:
    """Normalize a value to a class name, so that names that look equal compare equal."""
    return normalise_name(str(value).strip())


def _is_regression_target(name: str, values: Collection[Any]) -> bool:
    """Return whether the integers in a label column are quantities, and warn if it is unclear.

    Class indices start at 0 or 1 and have few gaps. A column whose name says that it has classes
    may hold any subset of them.
    """
    if not values or not all(type(value) is int for value in values) or _CLASS_WORDS.search(name):
        return False
    low, high = min(values), max(values)
    indices = -1 <= low <= 1 and high < 2 * len(values) and len(values) <= MOST_CLASSES
    if not indices or len(values) > _MANY_CLASSES:
        log.warning(
            "the label %s has integers from %d to %d and is packed as %s; pass --label %s:%s to "
            "pack it as %s",
            *(name, low, high),
            *(
                ("classes", name, "integer", "numbers")
                if indices
                else ("numbers", name, "class", "classes")
            ),
        )
    return not indices


def _classes(
    name: str, values: Collection[Any], given: Sequence[str]
) -> tuple[tuple[str, ...], bool]:
    """Return the names of the classes, if there are any, and whether the values are these names."""
    if len(values) > MOST_CLASSES:
        raise DataError(
            f"the column {name} has more than {MOST_CLASSES} values, too many for classes; specify "
            f"its type: --label {name}:text or --label {name}:integer"
        )
    numeric = all(isinstance(value, int | float) for value in values)
    # Class names such as -1, 0 and 1 are the values themselves.
    literal = any(map(_NEGATIVE.fullmatch, given)) and {*map(str, values)} <= {*given}
    if numeric and not literal:
        wrong = [v for v in values if not (-1 <= v < MOST_CLASSES and v == int(v))]
        if wrong:
            raise DataError(
                f"the column {name} has the value {min(wrong)}, which is not a class index; "
                f"specify its type: --label {name}:integer or --label {name}:float"
            )
        if -1 in values and not given:
            log.warning(
                "the label -1 in the column %s means that a sample has no class; if -1 is a class, "
                "list all values in --class-names, or pass --label %s:integer",
                *(name, name),
            )
        return tuple(given), False
    names = sorted(set(map(class_name, values)))
    if all(map(_NUMBER.fullmatch, names)):
        names.sort(key=float)
    if not given and sum(each.count(" ") > 2 for each in names) > max(100, len(names) / 2):
        log.warning(
            "the column %s seems to hold sentences, and each becomes a class; to keep them as "
            "texts, pass --label %s:text",
            *(name, name),
        )
    spellings: dict[str, str] = {}
    for each in names:
        if not given and each.lower() in _MISSING_LABELS:
            log.warning(
                "%r in the column %s is packed as a class; if it means that the label is missing, "
                "leave those values empty",
                *(each, name),
            )
        plain = unicodedata.normalize("NFKC", each).casefold().rstrip(".")
        if spellings.setdefault(plain, each) != each:
            log.warning(
                "the column %s has both the classes %r and %r", name, spellings[plain], each
            )
    if given and (unknown := sorted(set(names) - set(map(class_name, given)))):
        raise DataError(
            f"the column {name} has classes that are not among the class names: "
            f"{shortened(unknown)}; add them"
        )
    return tuple(given or names), True
