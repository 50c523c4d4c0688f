"""Combine the resource requests of a site profile, a script and the command line.

The same resource can be requested in several ways: GPUs with ``--gpus-per-node``, ``--gres``,
``--gpus`` or ``--gpus-per-task``. sbatch rejects or adds up such combinations, so a later request
replaces every form of an earlier one.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any, NamedTuple

from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.settings import Settings, merge, read

#: The long names of sbatch's one-letter options.
SHORT_OPTIONS = {
    "A": "account",
    "C": "constraint",
    "D": "chdir",
    "G": "gpus",
    "J": "job-name",
    "M": "clusters",
    "N": "nodes",
    "a": "array",
    "c": "cpus-per-task",
    "d": "dependency",
    "e": "error",
    "n": "ntasks",
    "o": "output",
    "p": "partition",
    "q": "qos",
    "t": "time",
    "w": "nodelist",
    "x": "exclude",
}
#: The setting for each sbatch option that has one.
_SETTINGS = {
    name: name.replace("ntasks", "tasks").replace("-", "_")
    for name in (
        *("nodes", "ntasks-per-node", "cpus-per-task", "gpus-per-node", "mem", "time"),
        *("partition", "account", "qos", "constraint", "reservation", "job-name"),
        *("array", "dependency", "exclude"),
    )
}
#: The alternative ways to request a resource. ``gres`` stands for its GPU entries.
_GPUS = {"gpus-per-node", "gres", "gpus", "gpus-per-task", "gpus-per-socket"}
_TASKS = {"ntasks-per-node", "ntasks", "ntasks-per-gpu"}
_MEMORY = {"mem", "mem-per-cpu", "mem-per-gpu"}
_CORES = {"cpus-per-task", "cpus-per-gpu"}
#: An option of srun that names the cores of each rank.
_CPU_MASKS = re.compile(r"--cpu[-_]bind=.*(mask|map)_cpu:")
_OPTION = re.compile(r"--([a-z-]+)(?:[=\s]\s*(.*))?|-([A-Za-z])\s*(.*)")


class Option(NamedTuple):
    """An sbatch option: its long name, its value, and its text as it was written."""

    name: str
    value: str
    text: str


def parse_option(text: str) -> Option:
    """Parse an sbatch option.

    >>> parse_option("-N 4")
    Option(name='nodes', value='4', text='-N 4')
    """
    found = _OPTION.fullmatch(text.strip())
    if found is None:
        return Option(text, "", text)
    name = found[1] or SHORT_OPTIONS.get(found[3], found[3])
    name = "ntasks-per-node" if name == "tasks-per-node" else name  # sbatch accepts both.
    return Option(name, (found[2] or found[4] or "").strip("'\""), text)


def resolve(*layers: Mapping[str, Any], used: Collection[str] | None = None) -> Settings:
    """Merge settings like `merge`, and reconcile them with their ``sbatch_args``.

    A layer that requests GPUs gets one rank for each, unless it states the number of ranks, or an
    earlier layer has chosen another number of ranks than of GPUs.

    Args:
        layers: The site profile first, and the command line last.
        used: The settings that the template writes. An sbatch option becomes a setting only if it
            is among them. By default, all are.

    Raises:
        OptionError: A layer contradicts itself, or a total does not spread evenly over the nodes.

    >>> found = resolve({"gpus_per_node": "4"}, {"sbatch_args": ["--gres=gpu:a100:2"]})
    >>> found.gpus_per_node, found.sbatch_args, found.tasks_per_node
    ('', ('--gres=gpu:a100:2',), 2)
    """
    split = [_split(layer, used, is_profile=not number) for number, layer in enumerate(layers)]
    if not any("nodes" in values for values, _ in split):
        for values, options in split:
            total = _number(options, "ntasks")
            if total and (per_node := values.get("tasks_per_node")):
                values["nodes"] = max(1, total // per_node)
    nodes = merge(*(values for values, _ in split)).nodes
    settings = Settings()
    for values, options in split:
        names = {option.name for option in options if option.name != "gres"}
        names |= {name for name, setting in _SETTINGS.items() if setting in values}
        names |= {"gres"} if _gres_gpus(options) else set()
        has_own_ranks = gpus_per_node(settings) not in (0, settings.tasks_per_node)
        earlier = _without(settings, names, options)
        options = _spread(values, options, nodes)
        wanted = _count_gpus(values.get("gpus_per_node", ""), options)
        per_task = _number(options, "gpus-per-task")
        if wanted and not names & _TASKS and (per_task or not has_own_ranks):
            values["tasks_per_node"] = max(1, wanted // (per_task or 1))
        settings = merge(earlier, {**values, "sbatch_args": [option.text for option in options]})
        settings = _apply_per_gpu(settings)
    return settings


def gpus_per_node(settings: Settings) -> int:
    """Return the number of GPUs that a job requests on each node, or 0."""
    options = list(map(parse_option, settings.sbatch_args))
    by_task = _number(options, "gpus-per-task") * settings.tasks_per_node
    return _count_gpus(settings.gpus_per_node, options) or by_task


def leave_nodes_to_slurm(settings: Settings, *layers: Mapping[str, Any]) -> Settings:
    """Request no number of nodes for a job that needs no even layout, unless a layer states one.

    Args:
        settings: The result of `resolve`, which has put the totals ``--ntasks`` and ``--gpus`` on
            one node. They become totals again, and a count of 0 stands for an omitted option.
        layers: Its arguments.
    """
    if settings.nodes > 1 or any(states(layer, "nodes") for layer in layers):
        return settings
    totals: dict[str, str] = {}
    for layer in layers:  # The last layer that requests a resource decides on its form.
        for total, forms in (("ntasks", _TASKS), ("gpus", _GPUS - {"gpus-per-task"})):
            options = [
                x for x in map(parse_option, layer.get("sbatch_args", ())) if x.name in forms
            ]
            names = {x.name for x in options if x.name != "gres" or _gres_gpus([x])}
            names |= {name for name in forms if _SETTINGS.get(name) in layer}
            if names == {total}:
                totals[total] = next(x.text for x in reversed(options) if x.name == total)
            elif names:
                totals.pop(total, None)
    return replace(
        settings,
        nodes=0,
        tasks_per_node=0 if "ntasks" in totals else settings.tasks_per_node,
        gpus_per_node="" if "gpus" in totals else settings.gpus_per_node,
        sbatch_args=(*settings.sbatch_args, *totals.values()),
    )


def drop_unfit_masks(
    settings: Settings, profile: Mapping[str, Any], given: Mapping[str, Any], used: Collection[str]
) -> tuple[Settings, list[str]]:
    """Remove a profile's CPU masks, with a warning, if the job divides its nodes differently.

    srun refuses masks outside the allocation, as on a part of a node. On a whole node, it would
    confine a larger rank to the cores of the profile's first one.
    """
    masks = [
        option
        for option in settings.launch_args
        if _CPU_MASKS.match(option) and option not in given.get("launch_args", ())
    ]
    if not masks:
        return settings, []
    own = resolve(profile, used=used)
    layouts = [(x.tasks_per_node, x.cpus_per_task, gpus_per_node(x)) for x in (own, settings)]
    # A profile that leaves the number of ranks to its users does not say what its masks are for.
    if layouts[0] == layouts[1] or own.tasks_per_node == 1:
        return settings, []
    warning = (
        f"the CPU masks in launch_args are for {own.tasks_per_node} ranks of {own.cpus_per_task} "
        f"cores on {gpus_per_node(own)} GPUs, so this job gets Slurm's default binding; to bind "
        "its ranks yourself, pass --set launch_args+=--cpu-bind=..."
    )
    kept = tuple(option for option in settings.launch_args if option not in masks)
    return replace(settings, launch_args=kept), [warning]


def states(layer: Mapping[str, Any], option: str) -> bool:
    """Return whether settings state what an sbatch option does. ``ntasks`` stands for any form."""
    forms = _TASKS if option == "ntasks" else {option}
    names = {parse_option(text).name for text in layer.get("sbatch_args", ())}
    return any(name in names or _SETTINGS.get(name) in layer for name in forms)


def _split(
    layer: Mapping[str, Any], used: Collection[str] | None, is_profile: bool
) -> tuple[dict[str, Any], list[Option]]:
    """Return a layer's settings, including those written as sbatch options, and the other options.

    In a profile, which the user may be unable to change, the option wins over the setting.
    """
    values = {key: value for key, value in layer.items() if key != "sbatch_args"}
    options = []
    for option in map(parse_option, layer.get("sbatch_args", ())):
        key, found = _SETTINGS.get(option.name), {}
        if key is not None and (used is None or key in used):
            with suppress(OptionError):  # --nodes=2-4: Slurm decides
                found = read([f"{key}={option.value}"])
        if not found:
            options.append(option)
        elif key == "dependency" and values.get(key):
            found = {key: f"{values[key]},{option.value}"}
        elif key is not None and not is_profile and key in layer and found != {key: layer[key]}:
            raise _contradiction(f"{key}={layer[key]}", option.text)
        values |= found
    if not is_profile:
        for group in (_MEMORY, _CORES):
            forms = {option.name: option.text for option in options if option.name in group}
            for name in group:
                if value := values.get(_SETTINGS.get(name, "")):
                    forms[name] = f"--{name}={value}"
            if len(forms) > 1:
                raise _contradiction(*sorted(forms.values()))
    return values, options


def _contradiction(*requests: str) -> OptionError:
    return OptionError(f"{' and '.join(requests)} contradict each other; keep one of them")


def _without(settings: Settings, names: set[str], options: Sequence[Option]) -> dict[str, Any]:
    """Return settings without the requests that the later ``options``, with ``names``, replace."""
    replaced = names.union(*(group for group in (_GPUS, _MEMORY) if group & names))
    values = asdict(settings)
    for name in replaced & {"gpus-per-node", "mem"}:
        values[_SETTINGS[name]] = ""
    # sbatch uses only the last --gres, so that one must carry the earlier resources too.
    earlier = list(map(parse_option, settings.sbatch_args))
    kinds = {entry.split(":")[0] for entry in _gres(options)}
    kinds |= {"gpu"} if "gres" in replaced else set()
    kept = [entry for entry in _gres(earlier) if entry.split(":")[0] not in kinds]
    texts = [option.text for option in earlier if option.name not in {*replaced, "gres"}]
    return values | {"sbatch_args": texts + ([f"--gres={','.join(kept)}"] if kept else [])}


def _spread(values: dict[str, Any], options: list[Option], nodes: int) -> list[Option]:
    """Turn the totals ``--ntasks`` and ``--gpus`` into settings; return the other options.

    Slurm may otherwise spread them unevenly, and they would not follow a change of ``nodes``.
    """
    if not nodes:  # The run has left them to Slurm.
        return options
    others = []
    for option in options:
        kind, colon, total = option.value.rpartition(":")
        if option.name not in ("ntasks", "gpus") or not total.isdecimal():
            others.append(option)
            continue
        key = "tasks_per_node" if option.name == "ntasks" else "gpus_per_node"
        if int(total) % nodes:
            raise OptionError(
                f"--{option.name}={option.value} {'ranks' if option.name == 'ntasks' else 'GPUs'} "
                f"do not spread evenly over {nodes} nodes; use --nodes and "
                f"--{key.replace('_', '-')} instead"
            )
        found = read([f"{key}={kind}{colon}{int(total) // nodes}"])[key]
        values[key] = values.get(key) or found
        if values[key] != found:
            raise _contradiction(f"{option.text} on {nodes} nodes", f"{key}={values[key]}")
    return others


def _count_gpus(setting: str, options: Sequence[Option]) -> int:
    """Return the GPUs per node that the setting or ``--gres`` requests; they must agree."""
    own, by_gres = int(setting.rpartition(":")[2] or 0), _gres_gpus(options)
    if own and by_gres and own != by_gres:
        raise _contradiction(f"--gpus-per-node={setting}", f"--gres={','.join(_gres(options))}")
    return own or by_gres


def _apply_per_gpu(settings: Settings) -> Settings:
    """Turn the options that count per GPU into settings, and join all ``--gres`` into one."""
    options = list(map(parse_option, settings.sbatch_args))
    values, gpus = asdict(settings), gpus_per_node(settings)
    for name in ("ntasks-per-gpu", "cpus-per-gpu"):  # sbatch rejects them beside our own options.
        if not (number := _number(options, name)):
            continue
        if not gpus:
            raise OptionError(f"--{name} needs GPUs; request them with --gpus-per-node")
        if name == "ntasks-per-gpu":
            values["tasks_per_node"] = number * gpus
        else:
            values["cpus_per_task"] = max(1, number * gpus // values["tasks_per_node"])
        options = [option for option in options if option.name != name]
    if (per_task := _number(options, "gpus-per-task")) * values["tasks_per_node"] > gpus:
        raise OptionError(
            f"{values['tasks_per_node']} ranks per node with --gpus-per-task={per_task} need more "
            f"than the {gpus} GPUs per node that are requested; request more, or start fewer ranks"
        )
    gres = [f"--gres={','.join(_gres(options))}"] if _gres(options) else []
    values["sbatch_args"] = [option.text for option in options if option.name != "gres"] + gres
    return merge(values)


def _gres(options: Sequence[Option]) -> list[str]:
    """Return the entries of all ``--gres`` options, such as ``gpu:a100:4``."""
    lists = [option.value for option in options if option.name == "gres"]
    return list(dict.fromkeys(entry for text in lists for entry in text.split(",") if entry))


def _gres_gpus(options: Sequence[Option]) -> int:
    parts = [entry.removeprefix("gres/").split(":") for entry in _gres(options)]
    return sum(int(one[-1]) if one[-1].isdecimal() else 1 for one in parts if one[0] == "gpu")


def _number(options: Sequence[Option], name: str) -> int:
    """Return the count in the last option with this name, or 0."""
    counts = [option.value.rpartition(":")[2] for option in options if option.name == name]
    return int(counts[-1]) if counts and counts[-1].isdecimal() else 0


def apply_sbatch_arguments(settings: Settings) -> Settings:
    """Update merged settings with the ``sbatch_args`` that override them."""
    return resolve(asdict(settings) | {"sbatch_args": ()}, {"sbatch_args": settings.sbatch_args})
