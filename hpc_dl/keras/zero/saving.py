"""Ask an optimizer of which each rank has a part before Keras opens a file to save it."""

import functools
import inspect
from collections.abc import Callable
from typing import Any


@functools.cache
def check_before_saving() -> None:
    """Change the functions by which Keras writes files.

    They open the file, and so empty one that is there, before an optimizer can raise an error.
    """
    from keras.src.legacy.saving import legacy_h5_format
    from keras.src.saving import saving_lib

    for module, name in (
        (saving_lib, "save_model"),
        (saving_lib, "save_weights_only"),
        (legacy_h5_format, "save_model_to_hdf5"),
    ):
        setattr(module, name, _checked(getattr(module, name)))


def _checked(write: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that writes a model unless an optimizer of it raises an error."""
    signature = inspect.signature(write)
    #: The older format has the variables of ``model.optimizer`` as they are on this rank.
    is_older = "include_optimizer" in signature.parameters

    @functools.wraps(write)
    def write_if_whole(*args: Any, **options: Any) -> Any:
        given = signature.bind(*args, **options).arguments
        model, skipped = given["model"], given.get("objects_to_skip") or ()
        saved = [getattr(model, "optimizer", None)] if is_older else list(vars(model).values())
        for part in saved if given.get("include_optimizer", True) else ():
            check = getattr(part, "check_saving", None)
            if check is not None and not any(part is other for other in skipped):
                check(as_it_is=is_older)
        return write(*args, **options)

    return write_if_whole
