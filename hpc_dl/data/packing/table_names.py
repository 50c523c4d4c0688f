"""The names of concatenated tables, such as ``spam.csv`` and ``ham.csv``, which become a column."""

import os
import re
from pathlib import Path

from hpc_dl.data.listing import decoded_name
from hpc_dl.data.packing.splits import SPLITS
from hpc_dl.data.text.files import COMPRESSED

#: The words in a path that only name a split or number a shard, as in ``part-3`` and
#: ``data-00000-of-00004``. Spark and Hugging Face append a hash to a number of five digits.
_SPLIT_OR_SHARD = re.compile(
    rf"(?<![^\W_])(?:(?:{'|'.join(SPLITS)})(?:[-_. ]?(?:\d{{5}}.*|\d+))?"
    r"|(?:part|shard|chunk|batch)[-_. ]?(?:\d{5}.*|\d+)|\d+-of-\d+.*)(?![^\W_])",
    re.IGNORECASE,
)


def table_name(root: Path, path: str) -> str:
    """Return the path of a table below ``root``, without its extension, split and shard number.

    >>> [table_name(Path("d"), f"d/{x}") for x in ("train/spam.csv.gz", "en/test-0.json", "7.csv")]
    ['spam', 'en', '7']
    """
    file = Path(os.path.relpath(path, root))
    if file.suffix.lower() in COMPRESSED:
        file = file.with_suffix("")
    words = (_SPLIT_OR_SHARD.sub("", name).strip("-_. ") for name in file.with_suffix("").parts)
    return decoded_name("/".join(filter(None, words)))
