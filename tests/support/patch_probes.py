"""Find out what hpc_dl does to other libraries, in forks of a process that has imported them.

``python tests/support/patch_probes.py record`` rewrites ``tests/golden/replaced_attributes.json``.
``replaced GROUP`` prints one group of it, for any installed version of hpc_dl.
"""

import gc
import io
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

GOLDEN = Path(__file__).parents[1] / "golden" / "replaced_attributes.json"
TIMEOUT = 900
_STANDARD = "multiprocessing.pool multiprocessing.popen_fork concurrent.futures.process"
#: The modules that are imported before hpc_dl, so that their original attributes are known.
GROUPS = {
    "torch": "torch._dynamo.compiled_autograd torch.distributed.checkpoint",
    "trainers": "lightning pytorch_lightning torchmetrics safetensors transformers.trainer",
    "keras": "tensorflow keras tf_keras",
}

_INIT = "import hpc_dl.torch as hvd; hvd.init('torch')\n"
_SLURM = "os.environ['SLURM_JOB_ID'] = '1'\n"
_MODEL = "import torch; net = torch.nn.Linear(1, 1); sgd = torch.optim.SGD(net.parameters(), 1)\n"
_CHECKPOINTER = (
    "from hpc_dl.checkpoint import Checkpointer; saver = Checkpointer('saves').__enter__()\n"
)
_DDP = f"""{_MODEL}
torch.distributed.init_process_group('gloo')
ddp = torch.nn.parallel.DistributedDataParallel(net)
ddp(torch.ones(1)).backward()
sgd.step()
"""


def _in_worker(script: str = "", submitted: bool = False) -> str:
    script += "import patch_probes; patch_probes.report()"
    return f"""
if {submitted}:
    os.environ.update(SLURM_JOB_ID='1', HPC_DL_OUTCOME=os.path.abspath('outcome'))
script = Path(os.environ['RANK'] + '.py')
script.write_text({script!r})
import_module('hpc_dl.launch.worker').main([str(script)])
"""


ENTRY_POINTS = {
    "torch": {
        "installed": "",
        "import hpc_dl.torch": "import hpc_dl.torch",
        "hvd.init()": _INIT,
        "hvd.init() under Slurm": _SLURM + _INIT,
        "DistributedOptimizer": _INIT + _MODEL + "hvd.DistributedOptimizer(sgd)",
        "Checkpointer": _INIT + _CHECKPOINTER,
        "Checkpointer under Slurm": _SLURM + _INIT + _CHECKPOINTER,
        "launch of plain DDP": _in_worker(_DDP),
        "launch with hvd.init()": _in_worker(_INIT),
        "submit of plain DDP": _in_worker(_DDP, submitted=True),
    },
    "trainers": {
        "import hpc_dl.lightning": "import hpc_dl.lightning",
        "import hpc_dl.transformers": "import hpc_dl.transformers",
        "hvd.init()": _INIT,
        "launch": _in_worker(),
        "submit": _in_worker(submitted=True),
    },
    "keras": {
        "import hpc_dl.tensorflow": "import hpc_dl.tensorflow",
        "import hpc_dl.keras": "import hpc_dl.keras",
        "hvd.init()": "import hpc_dl.keras as hvd; hvd.init('serial')",
        "launch": _in_worker(),
    },
}


def run(*arguments: str) -> Any:
    """Run this file in a new process, and return its result."""
    done = subprocess.run(
        [sys.executable, "-P", __file__, *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def _fork(function: Callable[..., object], *arguments: object) -> int:
    gc.freeze()  # A collection in the child would copy all of the memory.
    if child := os.fork():
        return child
    signal.alarm(TIMEOUT // 4)
    try:
        function(*arguments)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _succeeds(child: int) -> bool:
    return os.waitpid(child, 0)[1] == 0


# --- what each entry point replaces -------------------------------------------------------

_before: list[tuple[str, Any, dict[str, Any]]] = []


def _remember_attributes() -> None:
    """Note the attributes of all modules, and of the classes that they hold."""
    owners = {}
    for name, module in sorted(sys.modules.items()):
        if name in ("__main__", "__mp_main__", "patch_probes") or module is None:
            continue
        owners[id(module)] = vars(module).get("__name__", name), module
        for value in list(vars(module).values()):
            if issubclass(type(value), type):
                owners[id(value)] = f"{value.__module__}.{value.__qualname__}", value
    _before.extend((name, owner, dict(vars(owner))) for name, owner in owners.values())


def _is_patch(old: object, new: object) -> bool:
    """Tell a patch from a library's own counters, caches and lazy imports."""
    is_code = callable(old) or isinstance(old, property | classmethod | timedelta)
    return is_code or type(new).__module__.startswith("hpc_dl")


def report() -> None:
    """On rank 0, write the names of the replaced attributes, and exit."""
    if os.environ["RANK"] != "0":
        while True:
            signal.pause()
    names = set()
    for name, owner, before in _before:
        for key, new in list(vars(owner).items()):
            old = before.get(key)
            if key not in before and issubclass(type(owner), type):
                old = next((vars(b)[key] for b in owner.__mro__[1:] if key in vars(b)), None)
            if new is not old and _is_patch(old, new):
                names.add(f"{name}.{key}")
    Path("result").write_text(json.dumps(sorted(names)))
    os._exit(0)


def _enter(code: str, rank: int, port: int) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    os.environ.update(PATH="", HPC_DL_RUN_DIR=os.getcwd())  # The job is unknown to any Slurm.
    if "torch" in sys.modules:
        sys.modules["torch"]._import_device_backends()
    exec(code, dict(globals()))
    report()


def replaced(group: str) -> dict[str, list[str]]:
    """Return the attributes that each entry point has replaced on the first of two ranks."""
    if "torch" in sys.modules:
        exec(_MODEL, {})  # The first optimizer patches its own class.
    _remember_attributes()
    found, root = {}, os.getcwd()
    for name, code in ENTRY_POINTS[group].items():
        os.chdir(tempfile.mkdtemp(dir=root))
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
        first, second = (_fork(_enter, code, rank, port) for rank in range(2))
        has_reported = _succeeds(first)
        os.kill(second, signal.SIGKILL)
        os.waitpid(second, 0)
        assert has_reported, name
        found[name] = json.loads(Path("result").read_text())
    return found


# --- a library that lacks one target ------------------------------------------------------


class _Gone:
    """Hides an attribute of a class, even an inherited one."""

    def __get__(self, *_: object) -> None:
        raise AttributeError("removed by the test")


def _declare(group: str) -> list[Any]:
    from hpc_dl.cli.patch_check import MODULES
    from hpc_dl.core.patching import declared

    skipped = {
        "torch": ("keras", "tensorflow", "torch.lightning"),
        "trainers": ("keras", "tensorflow"),
        "keras": ("torch",),
    }
    for name in MODULES:
        if not name.startswith(skipped[group]):
            import_module(f"hpc_dl.{name}")
    return declared


def _list_targets(group: str) -> None:
    libraries = set(sys.modules)
    targets = []
    for index, patch in enumerate(_declare(group)):
        for module in patch.modules:
            if module.partition(".")[0] in libraries and (not patch.only_if or patch.only_if()):
                assert not patch.problem(module), patch.explain(module)  # the control
                targets += [(index, module, name) for name in (*patch.replaces, *patch.reads)]
    Path("targets").write_text(json.dumps(targets))


def _remove_and_install(group: str, index: int, module: str, target: str) -> None:
    from hpc_dl.core.patching import locate
    from hpc_dl.errors import UnsupportedError

    log = io.StringIO()
    logging.getLogger("hpc_dl").addHandler(logging.StreamHandler(log))
    owner, name = locate(module, target)
    if isinstance(owner, type):
        setattr(owner, name, _Gone())
    else:  # An instance may take the attribute from its class.
        delattr(owner if name in vars(owner) else type(owner), name)
    patch = _declare(group)[index]
    if target == "CompileLoss._call_loss":  # Older Keras lacks it, and needs no patch.
        assert not patch.only_if()
        return
    patch.is_installed, patch.problems, patch.modules = False, {}, [module]
    patch.apply = lambda *_: sys.exit("the patch was applied")
    patch.install()
    assert name in patch.problem(module)
    assert log.getvalue().count(patch.explain(module)) == (0 if patch.required else 1)
    try:
        patch.require()
    except UnsupportedError:
        return
    sys.exit("the feature was not refused")


def removed(group: str) -> dict[str, bool]:
    """Remove each declared target in turn, and return whether that is handled as declared.

    hpc_dl is imported after each removal, except for the quick group ``torch``, whose targets the
    group ``trainers`` covers again.
    """
    from hpc_dl.core.patching import locate

    if group == "torch":
        _list_targets(group)
    else:
        assert _succeeds(_fork(_list_targets, group))
    found = {}
    for index, module, target in json.loads(Path("targets").read_text()):
        if target.endswith(".get_config"):  # Keras itself refuses a layer without it.
            continue
        if group == "trainers" and target.endswith(":register_optimizer_step_post_hook"):
            continue  # This function is public, and hpc_dl.torch imports it.
        locate(module, target)  # Import it once, rather than in each fork.
        child = _fork(_remove_and_install, group, index, module, target)
        found[f"{index} {module} {target}"] = _succeeds(child)
    return found


def main(command: str, group: str = "") -> None:
    if command == "record":
        found = {name: run("replaced", name) for name in GROUPS}
        GOLDEN.write_text(json.dumps(found, indent=1) + "\n")
        return
    sys.modules["patch_probes"] = sys.modules[__name__]
    os.environ.update(TORCH_DEVICE_BACKEND_AUTOLOAD="0", KERAS_BACKEND="tensorflow")
    for name in f"{_STANDARD} {GROUPS[group]}".split():
        import_module(name)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        os.chdir(folder)
        print(json.dumps({"replaced": replaced, "removed": removed}[command](group)))


if __name__ == "__main__":
    main(*sys.argv[1:])
