"""The registry of built-in and third-party strategies.

A package registers a strategy class with an entry point in the group ``hpc_dl.strategies``, under
the strategy's name.
"""

from collections.abc import Mapping
from dataclasses import fields

from hpc_dl.cluster.launcher_env import rank_label
from hpc_dl.core.plugins import Registry, typed_options
from hpc_dl.core.spec import check_options
from hpc_dl.errors import OptionError
from hpc_dl.strategies.base import Strategy

GROUP = "hpc_dl.strategies"

#: A spec string, a mapping with a ``name`` and options, or a strategy.
StrategySpec = str | Mapping[str, object] | Strategy

#: Name of a built-in strategy -> module and class.
BUILT_IN: dict[str, tuple[str, str]] = {
    "allreduce": ("allreduce", "AllReduce"),
    "local_sgd": ("local_sgd", "LocalSgd"),
    "post_local": ("local_sgd", "PostLocal"),
    "diloco": ("diloco", "DiLoCo"),
    "sparseloco": ("diloco", "SparseLoCo"),
    "fedavg": ("local_sgd", "FedAvg"),
    "easgd": ("local_sgd", "Easgd"),
    "round_robin": ("round_robin", "RoundRobin"),
    "gossip": ("gossip", "Gossip"),
    "parameter_server": ("parameter_server", "ParameterServer"),
    "downpour": ("parameter_server", "Downpour"),
    "async_lock": ("parameter_server", "AsyncLock"),
    "hogwild": ("hogwild", "Hogwild"),
}


STRATEGIES: Registry[Strategy] = Registry(
    Strategy,  # type: ignore[type-abstract]
    "hpc_dl.strategies",
    BUILT_IN,
    group=GROUP,
    kind="strategy",
    rank_label=rank_label,
)
names = STRATEGIES.names
find = STRATEGIES.find


def make(spec: StrategySpec | None) -> Strategy:
    """Create a strategy from its spec.

    Args:
        spec: A string ``name:key=value,key=value``, a mapping with ``name`` and options, or a
            ``Strategy``, which is returned unchanged. None selects all-reduce.

    Raises:
        OptionError: The name or an option is unknown, or a value is invalid.

    >>> make("local_sgd:every=4")
    LocalSgd(every=4)
    """
    if isinstance(spec, Strategy):
        return spec
    if not isinstance(spec, str | Mapping | None):
        raise OptionError(
            f"strategy={spec!r}: pass a name (valid: {', '.join(names())}), name:key=value, a "
            "mapping with a 'name', or a Strategy"
        )
    parsed = STRATEGIES.spec_of("allreduce" if spec is None or spec == "" else spec)
    kind = find(parsed.name)
    check_options(parsed, "strategy", [field.name for field in fields(kind)])
    return kind(**typed_options(kind, parsed.options))
