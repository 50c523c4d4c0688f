"""A checkpoint is continued by equal settings or by a restart, and by nothing else unasked."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from random import Random

import pytest

from hpc_dl.checkpoint import Checkpointer, CheckpointError, load
from hpc_dl.errors import OptionError
from hpc_dl.launch.rank import lightning_checkpoints
from hpc_dl.runs import admission, experiment, inputs, sources, syntax
from hpc_dl.runs.experiment import Experiment, Process, Relation, by_name, decide

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(tmp_path / "train.py"))
    monkeypatch.setattr(experiment, "_ROUNDS", 1)


def train(command="train.py", step=None, variables="", reads=(), fails=False, **options):
    """Train for one step as a new process would; return the resumed step and the kind of start."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", shlex.split(command))
        patch.setattr(inputs, "read", {})
        patch.setattr(inputs, "written", set())
        patch.setattr(admission, "_predecessors", {})
        sources._read.cache_clear()
        for assignment in variables.split():
            patch.setenv(*assignment.split("="))
        for file in reads:
            Path(file).read_text()
        with Checkpointer("checkpoints", **options).track(state={"loss": 1.0}) as checkpoint:
            done = checkpoint.restore(step) or 0
            if "--finished" not in command:
                checkpoint.save(done + 1)
            if fails:
                checkpoint.wait()
                raise KeyboardInterrupt
            return done, checkpoint._decision.start


def files():
    """Return the contents of the checkpoint directory, without its lock."""
    paths = [*Path("checkpoints").glob("step-*/*"), *Path("checkpoints").glob("[_.]hpc_dl*")]
    return {path: path.read_bytes() for path in paths}


@pytest.mark.parametrize(
    ("first", "second", "name"),
    [
        ("--lr 0.01", "--lr 0.1", "--lr"),
        ("", "--amp", "--amp"),
        ("--amp", "", "--amp"),
        ("lr=1 epochs=2", "lr=2 epochs=2", "lr="),
        ("a.yaml", "b.yaml", "positional"),
        ("--epochs 2 a.yaml", "--epochs 2 b.yaml", "--epochs+"),
        ("--epochs 2 -lr 1", "--epochs 2 -lr 2", "-l+"),
        ("--hub_token a", "--hub_token b", "--hub_token"),
    ],
)
def test_another_argument_is_refused_until_it_is_accepted(first, second, name):
    train(f"train.py {first}")
    before = files()
    with pytest.raises(CheckpointError, match="another experiment") as refusal:
        train(f"train.py {second}", may_change=["--epochs"])
    assert files() == before
    remedy = str(refusal.value).rpartition(", set ")[2].partition(", or")[0]
    assert remedy == f"HPC_DL_MAY_CHANGE={name}"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HPC_DL_MAY_CHANGE", name)
        assert train(f"train.py {second}") == (1, Relation.ACCEPTED)
    assert train(f"train.py {second}") == (2, Relation.EQUAL)


def test_every_edit_of_a_command_changes_a_setting():
    random = Random(0)
    words = ["--a", "--b", "-c", "-c1", "1", "-1", "x", "k=1", "k=2", "--a=2", "--", "", "x y"]
    for _ in range(2000):
        command = random.choices(words, k=random.randint(1, 6))
        edited = list(command)
        edited[random.randrange(len(command))] = "new"
        assert by_name(edited) != by_name(command), (command, edited)


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        ("--lr 1 --amp", "--amp --lr=1", True),
        ("--log out-7.txt", "--log out-8.txt", True),
        ("--data /tmp/a/set", "--data /tmp/b/set", True),
        ("--name v7", "--name v7", True),
        ("--seed 7", "--seed 8", False),
        ("--log out-17.txt", "--log out-18.txt", False),
    ],
)
def test_a_value_may_hold_the_job_and_its_temporary_directory(first, second, is_equal):
    train(f"train.py {first}", variables="SLURM_JOB_ID=7 TMPDIR=/tmp/a")
    done = train(f"./train.py {second}", None, "SLURM_JOB_ID=8 TMPDIR=/tmp/b", may_change=["*"])
    assert done == (1, Relation.EQUAL if is_equal else Relation.ACCEPTED)


def test_the_array_index_is_a_setting():
    train(variables="SLURM_ARRAY_TASK_ID=1")
    with pytest.raises(CheckpointError, match="differs in SLURM_ARRAY_TASK_ID"):
        train(variables="SLURM_ARRAY_TASK_ID=2")


RESTARTS = {
    "requeue": ("SLURM_JOB_ID={}", "SLURM_RESTART_COUNT={}"),
    "supervisor": ("SLURM_JOB_ID={}", "HPC_DL_SUPERVISED_START={}"),
    "launch": ("SLURM_JOB_ID=9 HPC_DL_LAUNCHED={}", "HPC_DL_STARTED_BEFORE=launch-{}"),
}


@pytest.mark.parametrize("kind", RESTARTS)
@pytest.mark.parametrize("saves", ["", "--finished"])
def test_only_the_first_training_of_the_same_job_is_a_restart(kind, saves, caplog):
    start = " ".join(RESTARTS[kind]).format
    train("train.py --date 1", variables=start(1, 0))
    for count in (0, 1):  # Restarting a job that was refused does not help it.
        with pytest.raises(CheckpointError, match="--date"):
            train("train.py --date 2", variables=start(2, count))
    Path("train.py").write_text("edited = True")
    assert train(f"train.py --date 2 {saves}", variables=start(1, 1)) == (1, Relation.RESTART)
    assert "differs in --date" in caplog.text
    assert "train.py" in caplog.text
    with pytest.raises(CheckpointError, match="--lr"):
        train("train.py --date 2 --lr 1", variables=start(1, 1))


def test_a_job_that_is_requeued_before_its_first_save_keeps_its_place():
    train("train.py --epochs 1", variables="SLURM_JOB_ID=1")
    command = "train.py --epochs 2 --finished"
    for count in (0, 1):  # The accepted change has not reached a checkpoint yet.
        variables = f"SLURM_JOB_ID=2 SLURM_RESTART_COUNT={count}"
        assert train(command, None, variables, may_change=["--*"]) == (1, Relation.ACCEPTED)
    assert train(command, None, "SLURM_JOB_ID=2 SLURM_RESTART_COUNT=2") == (1, Relation.RESTART)


@pytest.mark.parametrize("step", [None, 1])
@pytest.mark.parametrize(("command", "name"), [("copy.py", "script"), ("train.py -t", "-t")])
def test_another_experiment_loads_and_does_not_restore(command, name, step):
    train()
    before = files()
    with pytest.raises(CheckpointError, match=r"call hpc_dl.checkpoint.load\('/.*/checkpoints', "):
        train(f"{command} --finished", step)
    assert load("checkpoints", step=step, state={"loss": 0.0}) == 1
    assert files() == before
    assert train(command, step, may_change=[name]) == (1, Relation.ACCEPTED)


def test_a_directory_with_only_a_result_belongs_to_its_experiment():
    with Checkpointer("checkpoints").track(state={"loss": 1.0}) as checkpoint:
        checkpoint.save(name="best")
    with pytest.raises(CheckpointError, match="another experiment"):
        train("train.py --lr 1")


def test_an_unknown_name_is_reported_only_with_a_difference():
    train("train.py --epochs 1")
    assert train("train.py --epochs 1", may_change=["epochs"]) == (1, Relation.EQUAL)
    with pytest.raises(CheckpointError, match="may_change names epochs, but there is no such"):
        train("train.py --epochs 2", may_change=["epochs"])
    with pytest.raises(OptionError, match="list of names"):
        train(may_change="--epochs")


@pytest.mark.parametrize(
    ("file", "is_read", "counts"),
    [
        ("train.py", False, True),
        ("config.toml", True, True),
        ("params.json", True, True),
        ("conf/model/a.yaml", True, True),
        ("other/named.json", True, True),
        ("other/named.json", False, False),
        ("config.toml", False, False),
        ("data/labels.json", True, False),
        ("evaluate.py", False, False),
    ],
)
def test_an_edit_counts_if_the_script_has_read_the_file(file, is_read, counts):
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    Path(file).write_text("x = 1")
    train("train.py --with=other/named.json", reads=[file] * is_read)
    Path(file).write_text("x = 2")
    # The second start need not have read it yet.
    start = train("train.py --with=other/named.json", may_change=[file])[1]
    assert start == (Relation.ACCEPTED if counts else Relation.EQUAL)


CODE = '''\
"""Train."""
from os import environ
def rate(step, *, base=0.1):
    """Return the rate."""
    match step:
        case None: return f"{base:>{step}.2f}", u"é", {**environ}, 0, b""
'''


@pytest.mark.parametrize(
    ("old", "new", "is_equal"),
    [
        ("Train.", "Fit.", True),
        ('    """Return the rate."""\n', "    # Monday\n\n", True),
        ("base=0.1", "\n    base=(1e-1),\n", True),
        ('u"é"', "'\\xe9'", True),
        ("0.1", "0.2", False),
        ("None", "False", False),
        (", 0,", ", False,", False),
        (", 0,", ", None,", False),
        ('b""', '""', False),
        ("*, ", "", False),
        ("def ", "df ", False),
    ],
)
def test_python_files_are_compared_by_their_syntax(old, new, is_equal):
    Path("train.py").write_text(CODE)
    train()
    Path("train.py").write_text(CODE.replace(old, new))
    assert train(may_change=["*.py"]) == (1, Relation.EQUAL if is_equal else Relation.ACCEPTED)


def test_the_checksum_of_a_syntax_tree_is_the_same_in_every_python():
    assert syntax.parse(CODE.encode()).checksum == 2526375583


@pytest.mark.parametrize(
    ("code", "is_compared"),
    [
        ("os.environ['SEED']", True),
        ("os.environ.get('SEED', 0)", True),
        ("environ.setdefault('SEED', '0')", True),
        ("getenv('SEED')", True),
        ("'SEED' in os.environ", True),
        ("os.environ['SEED'] = '0'", False),
        ("options.get('SEED')", False),
        ("os.environ['RANK'], os.environ['CUDA_VISIBLE_DEVICES']", False),
    ],
)
def test_a_finished_run_compares_the_variables_that_its_code_reads(code, is_compared):
    Path("train.py").write_text(code)
    train(variables="SEED=hush1 CUDA_VISIBLE_DEVICES=0")
    assert not [path for path, content in files().items() if b"hush" in content]
    assert train(variables="SEED=hush1") == (1, Relation.EQUAL)
    if not is_compared:
        assert train(variables="SEED=2 CUDA_VISIBLE_DEVICES=1") == (2, Relation.EQUAL)
        return
    for variables in ("SEED=2", ""):
        with pytest.raises(CheckpointError, match=r"differs in environment\.SEED\."):
            train(variables=variables)
    assert train(variables="HPC_DL_MAY_CHANGE=environment.SEED") == (2, Relation.ACCEPTED)
    assert train() == (3, Relation.EQUAL)


@pytest.mark.parametrize("name", ["HOME", "USER", "PWD", "DISPLAY"])
def test_a_finished_run_continues_in_another_login(name):
    Path("train.py").write_text(f"os.environ[{name!r}]")
    train(variables=f"{name}=a")
    assert train(variables=f"{name}=b") == (1, Relation.EQUAL)


def test_an_unfinished_run_continues_whatever_variables_its_code_reads():
    Path("train.py").write_text("os.environ['PORT']")
    train(variables="PORT=1")
    with pytest.raises(KeyboardInterrupt):  # It trains on after its end.
        train(variables="PORT=1", fails=True)
    assert train(variables="PORT=2") == (2, Relation.EQUAL)


def test_the_variables_of_launch_are_compared_before_the_end_too():
    Path("train.py").write_text("os.environ['SEED']")
    given = f"{experiment.GIVEN_VARIABLES}=SEED,NCCL_DEBUG"
    with pytest.raises(KeyboardInterrupt):
        train(variables=f"{given} SEED=1 NCCL_DEBUG=INFO", fails=True)
    for variables in (f"{given} SEED=2", "SEED=2", ""):
        with pytest.raises(CheckpointError, match=r"differs in environment\.SEED\."):
            train(variables=variables)
    assert train(variables="SEED=1") == (1, Relation.EQUAL)
    assert train(variables=f"{given} SEED=1") == (2, Relation.EQUAL)


SCRIPT = """
import sys
from pathlib import Path
from hpc_dl.checkpoint import Checkpointer
Path("early.json").write_text(Path("early.json").read_text() + "x")
Path("late.json").read_text()
with Checkpointer("checkpoints").track(state={"loss": 1.0}) as checkpoint:
    checkpoint.restore()
    Path("config.yaml").read_text()
    checkpoint.save(1)
Path("late.json").write_text(Path("late.json").read_text() + "x")
"""


def test_a_real_script_is_compared_by_its_inputs_and_not_by_its_outputs():
    Path("train.py").write_text(SCRIPT)
    for name in ("early.json", "late.json"):
        Path(name).touch()
    for rate, code in (("1", 0), ("1", 0), ("2", 1)):
        Path("config.yaml").write_text(rate)
        done = subprocess.run(
            [sys.executable, "train.py"], capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == code, done.stderr
    assert "differs in config.yaml." in done.stderr
    outputs = json.loads(Path("checkpoints", admission.EXPERIMENT).read_text())["outputs"]
    assert outputs == ["early.json", "late.json"]


@pytest.mark.needs("torch")
def test_another_model_of_this_process_is_another_trial(monkeypatch):
    import torch

    def trial(model, step=None, **options):
        with Checkpointer("checkpoints", **options).track(model=model) as checkpoint:
            checkpoint.save((checkpoint.restore(step) or 0) + 1)

    monkeypatch.setattr(admission, "trained_models", {})
    backbone = torch.nn.Linear(1, 1)
    first, second = (torch.nn.Sequential(backbone, torch.nn.Linear(1, 1)) for _ in range(2))
    trial(first)
    trial(first)
    for step in (None, 1):
        with pytest.raises(CheckpointError, match="differs in model"):
            trial(second, step)
    trial(second, may_change=["model"])
    shutil.rmtree("checkpoints")
    trial(first)


def test_a_trial_of_hydra_has_its_own_overrides(monkeypatch):
    # Hydra is not among the test dependencies, so this stands in for its configuration.
    config = Namespace(job=Namespace(config_name="config"), overrides=Namespace(task=["lr=1"]))
    module = Namespace(HydraConfig=Namespace(initialized=lambda: True, get=lambda: config))
    monkeypatch.setitem(sys.modules, "hydra.core.hydra_config", module)
    monkeypatch.setitem(sys.modules, "omegaconf", Namespace(OmegaConf=Namespace(to_container=list)))
    train("train.py -m lr=1,2")
    assert train("train.py -m lr=1,2,3") == (1, Relation.EQUAL)
    config.overrides.task = ["lr=2"]
    with pytest.raises(CheckpointError, match="differs in lr="):
        train("train.py -m lr=1,2,3")


def test_a_notebook_continues_in_a_new_kernel(monkeypatch):
    monkeypatch.setitem(sys.modules, "__main__", Namespace())
    monkeypatch.setitem(sys.modules, "ipykernel", Namespace())
    train("ipykernel_launcher.py -f kernel-1.json")
    assert train("ipykernel_launcher.py -f kernel-2.json") == (1, Relation.EQUAL)


@pytest.mark.parametrize(
    ("removed", "command", "resumed"),
    [("step-*", "train.py", 1), ("step-*", "train.py --lr 1", 0), ("*", "train.py", 0)],
)
def test_node_local_copies_need_the_shared_directory_to_name_them(removed, command, resumed):
    train(node_local="local")
    for path in Path("checkpoints").glob(removed):
        (shutil.rmtree if path.is_dir() else os.remove)(path)
    assert train(command, node_local="local")[0] == resumed


def test_only_the_owner_sees_the_values_of_arguments():
    command = "train.py hush1 --auth hush2 --data=https://host/?sig=hush3 --set hush4=1 -xhush5"
    train(command)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", shlex.split(command))
        lightning_checkpoints.reserve(Path("checkpoints"))
    (private,) = [path for path, content in files().items() if b"hush" in content]
    assert private.stat().st_mode & 0o777 == 0o600
    with pytest.raises(CheckpointError, match="--auth") as refusal:
        train("train.py --key hush6")
    assert "hush" not in str(refusal.value)


# --- checkpoints of earlier releases --------------------------------------------------------


def process(command, **more):
    script, *words = command.split()
    return Process(script, {name: [x] for name, x in by_name(words).items()}, words=words, **more)


def old_facts(command):
    """Return the facts that 0.6.0 has stored for a command whose token it has hidden."""
    digest = experiment._digest(json.dumps(command.split()), "salt", 50_000)
    shown = command.replace("s3cr3t", "(hidden)")
    return {"command": f"dir/{shown}", "command_digest": f"salt:{digest}"}


@pytest.mark.parametrize(
    ("facts", "command", "changes"),
    [
        ({}, "any.py --lr 1", []),
        ({"command": "train.py --lr 1"}, "train.py --lr=1", []),
        ({"command": "train.py --lr 1"}, "train.py --lr 2", ["--lr"]),
        ({"command": "train.py --lr 1"}, "test.py --lr 1", ["script"]),
        ({"command": "train.py --token s3cr3t"}, "train.py --token s3cr3t", []),
        ({"command": "train.py --token s3cr3t"}, "train.py --token other", ["command"]),
        ("train.py --token s3cr3t", "train.py --token s3cr3t", []),
        ("train.py --token s3cr3t", "train.py --token other", ["command"]),
        ("train.py --token s3cr3t", "train.py --token s3cr3t --epochs 9", ["--epochs"]),
    ],
)
def test_an_old_checkpoint_is_compared_by_what_it_has(facts, command, changes):
    saved = Experiment.from_facts(old_facts(facts) if isinstance(facts, str) else facts)
    this = process(command, files={"train.py": 1})
    this.settings.update({"environment.LR": ["1"], "SLURM_ARRAY_TASK_ID": ["1"]})
    assert decide(saved, this).changes == changes


def test_a_checkpoint_of_0_7_does_not_know_the_variables_of_launch():
    facts = process("train.py --lr 1").stored("id", "salt").facts()
    del facts["experiment"]["variables"], facts["experiment"]["syntax"]
    this = process("train.py --lr 1", launched=["environment.SEED"])
    this.settings["environment.SEED"] = ["1"]
    assert decide(Experiment.from_facts(facts), this).start == Relation.EQUAL


def test_the_restart_of_an_old_run_is_not_refused():
    saved = Experiment.from_facts({"command": "train.py 1", "run": "/a", "run_id": "a"})
    for run, is_requeued, start in (
        ("a", True, "restart"),
        ("a", False, "refused"),
        ("b", True, "refused"),
    ):
        this = process("train.py 2", run_id=run, is_requeued=is_requeued)
        assert decide(saved, this).start == start
