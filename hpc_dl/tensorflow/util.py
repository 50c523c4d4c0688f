"""Counterpart of ``horovod.tensorflow.util``: conversions between variables and references."""

from typing import Any

import tensorflow as tf

_executing_eagerly = tf.executing_eagerly


def vars_to_refs(vars: Any) -> Any:
    """Convert variables to hashable references, and lists of them to tuples."""
    if isinstance(vars, list | tuple):
        return tuple(map(vars_to_refs, vars))
    return vars.ref()


def refs_to_vars(refs: Any) -> Any:
    """Undo ``vars_to_refs``; tuples become lists."""
    if isinstance(refs, tuple):
        return list(map(refs_to_vars, refs))
    return refs.deref()
