"""Counterpart of ``horovod.common``: the framework-independent names that scripts import."""
