"""Following the advice of `hpc-dl rehearse` makes a PyTorch script resume exactly."""

import pytest
from local_rehearsal import assert_exact, edited, follow_advice, prepare
from rehearsed_scripts import LIGHTNING, TRANSFORMERS

pytestmark = pytest.mark.filterwarnings("ignore")

NOISY = """
import numpy as np, torch

class Noise:
    def __call__(self, x):
        return x + torch.rand(4)

class Samples(torch.utils.data.Dataset):
    def __init__(self):
        self.transforms = [Noise()]
    def __len__(self):
        return 16
    def __getitem__(self, index):
        return self.transforms[0](torch.ones(4) * index / 16)
"""
SCRIPT = f"""{NOISY}
import copy
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ShardedSampler
from torch.optim.lr_scheduler import LinearLR, StepLR

hvd.init()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)

def train(folder):
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters(), 0.01))
    decay = StepLR(optimizer, 1)
    loader = hvd.DataLoader(Samples(), 4, shuffle=True, num_workers=0)
    with Checkpointer(folder) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer, decay=decay, loader=loader)
        # setup
        checkpoint.restore()
        for epoch in loader.epochs(2):
            # epoch
            for x in loader:
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                # step
                checkpoint.step()
            decay.step()
        checkpoint.save()
    return optimizer, decay

first = train("first")
"""
SECOND_STAGE = "teacher = copy.deepcopy(model)\ntrain('second')\n"
# The script has no main guard, which the default start method of Python 3.14 would need.
WORKERS = {"num_workers=0": "num_workers=1, multiprocessing_context='fork'"}
DATA = "torch.randn(64, 4, generator=torch.Generator().manual_seed(0))"
ON_ONE_DEVICE = {'devices=2, strategy="ddp"': "logger=False, enable_checkpointing=False"}
TRAINERS = {
    "lightning": NOISY + edited(LIGHTNING, ON_ONE_DEVICE | {DATA: "torch.eye(16, 4)"}),
    "transformers": edited(TRANSFORMERS, {DATA: "torch.eye(16, 4)"}),
}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    prepare(tmp_path, monkeypatch)


def test_augmentation_in_the_workers_of_torchs_loader():
    mistake = {
        "hvd.DataLoader(Samples(), 4, shuffle=True,": "torch.utils.data.DataLoader(Samples(), "
        "batch_sampler=(sampler := ShardedSampler(16, 0, 1, batch_size=4)).batches,",
        "loader=loader": "sampler=sampler",
        "loader.epochs(2)": "range(sampler.epoch, 2)",
        "in loader:": "in sampler.count(loader):",
    }
    phrases = ["data differs first: in step 6", "has workers", "hvd.DataLoader("]
    remedy = {new: old for old, new in mistake.items()}
    follow_advice(SCRIPT, mistake | WORKERS, phrases, remedy)


@pytest.mark.parametrize("workers", [{}, pytest.param(WORKERS, marks=pytest.mark.slow)])
def test_a_private_generator(workers):
    mistake = {
        "class Noise:": "class Noise:\n    def __init__(self): self.rng = np.random.default_rng(0)",
        "torch.rand(4)": "self.rng.normal()",
    }
    advice = "self.rng = np.random.default_rng(np.random.randint(2**31))"
    remedy = {"return x +": f"{advice}; return x +"}
    output = follow_advice(SCRIPT, mistake | workers, ["`Noise.rng`", advice], remedy)
    assert "DataLoader" not in output


def test_a_scheduler_of_the_first_epoch():
    create = "warmup = LinearLR(optimizer, total_iters=3)"
    temporary = f"{create} if epoch == 0 else None"
    mistake = {"# epoch": temporary, "# step": "if epoch == 0: warmup.step()"}
    advice = "checkpoint.track(warmup=warmup)"
    remedy = {temporary: "", "# setup": f"{create}; {advice}"}
    follow_advice(SCRIPT, mistake, ["from step 1,", "batches are equal", advice], remedy)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "phrase"),
    [
        ({"[Noise()]": "[torch.tensor(np.random.default_rng().normal()).add]"}, "Seed whatever"),
        ({"[Noise()]": "[lambda x, n=iter(range(99)): x + next(n)]"}, "dataset keeps state"),
        (
            {
                "[Noise()]": "[lambda x: x + g.rand()]",
                "import copy": "g = np.random.RandomState(0)",
            },
            "private generator: `g`",
        ),
        (
            {
                "in loader:": "in (x for x, _ in __import__('itertools').pairwise(loader)):",
                "return 16": "return 48",
            },
            "fetches a batch ahead",
        ),
        ({", loader=loader": ""}, "track(loader=loader)"),
    ],
)
def test_other_mistakes_with_the_data(mistake, phrase):
    follow_advice(SCRIPT, mistake, [phrase])


@pytest.mark.slow
def test_a_loop_that_is_refused_at_once_gets_that_remedy():
    follow_advice(SCRIPT, {"loader.epochs(2)": "range(2)"}, ["loader.epochs(epochs)"], code=2)


@pytest.mark.slow
def test_a_learning_rate_from_enumerate():
    mistake = {
        "for x in loader:": "for index, x in enumerate(loader):",
        "optimizer.zero_grad()": "optimizer.zero_grad(); optimizer.param_groups[0]['lr'] = index",
    }
    counted = "enumerate(loader, loader.sampler.step)"
    follow_advice(SCRIPT, mistake, ["learning rate", counted], {"enumerate(loader)": counted})


def test_a_script_that_fails_only_after_a_resume():
    mistake = {
        "import copy": "from hpc_dl.errors import DataError",
        "x in loader:": "index, x in enumerate(loader):",
        "decay.step()": "if index != 3: raise DataError('the epoch was short')",
    }
    advice = "enumerate(loader, loader.sampler.step)"
    follow_advice(SCRIPT, mistake, [advice], {"enumerate(loader)": advice}, code=2)


def test_best_weights_that_are_loaded_after_the_last_step():
    best = 'best = {"score": 0.0, "weights": copy.deepcopy(model.state_dict())}'
    mistake = {
        "# setup": f"{best}  # tracked?",
        "decay.step()": "if epoch == 0: best['weights'] = copy.deepcopy(model.state_dict())",
        "checkpoint.save()": "checkpoint.save(); model.load_state_dict(best['weights'])",
    }
    advice = "checkpoint.track(best=best)"
    follow_advice(SCRIPT, mistake, ["other weights", best, advice], {"# tracked?": f"; {advice}"})


def test_no_name_is_exempt():
    mistake = {
        "# setup": "seen = []; run = {'losses': 0, 'fit': {'n': 0}}; checkpoint.track(run=run)",
        "# step": "seen.append(1); run['losses'] = run['fit']['n'] = len(seen)",
    }
    remedy = {"run=run": "run=run, seen=seen"}
    follow_advice(SCRIPT, mistake, ["run/losses is 1 instead of 6", "run/fit/n"], remedy)


def test_rounding_is_not_called_lost_state():
    mistake = {"checkpoint.restore()": "if checkpoint.restore(): model.weight.data *= 1 + 1e-7"}
    assert "track" not in follow_advice(SCRIPT, mistake, ["size of rounding"], code=2)


@pytest.mark.parametrize("words", ["", pytest.param("--steps 14", marks=pytest.mark.slow)])
def test_a_correct_script_with_two_stages(words):
    output = assert_exact(SCRIPT + SECOND_STAGE, words)
    for point in ("1,", "5,", "1 of stage 2", "5 of stage 2"):
        assert f"from step {point}" in output


@pytest.mark.slow
def test_an_average_that_only_the_first_stage_tracks():
    mistake = {
        "def train": "average = copy.deepcopy(model)\ndef train",
        "# setup": "if folder == 'first': checkpoint.track(average=average)",
        "# step": "average.weight.data.lerp_(model.weight.data, 0.1)",
    }
    remedy = {"if folder == 'first': ": ""}
    follow_advice(SCRIPT + SECOND_STAGE, mistake, ["track(average=average)"], remedy)


def test_a_leftover_data_parallel():
    mistake = {"torch.nn.Linear(4, 1)": "torch.nn.DataParallel(torch.nn.Linear(4, 1))"}
    follow_advice(SCRIPT, mistake, ["Warning: the script has an nn.DataParallel"], code=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", TRAINERS)
def test_a_counter_in_a_trainer(name):
    mistake = {'"lost" in sys.argv': "1"}
    buffer = 'self.register_buffer("calls", torch.zeros(()))'
    if name == "lightning":
        remedy = {", self.calls = torch.nn.Linear(4, 1), 0": f" = torch.nn.Linear(4, 1); {buffer}"}
    else:
        remedy = {"calls = 0": f"def __init__(self, *sizes): super().__init__(*sizes); {buffer}"}
    follow_advice(TRAINERS[name], mistake, ["batches are equal", "register_buffer"], remedy)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "start"), [("lightning", "lightning.Trainer("), ("transformers", "args = ")]
)
def test_two_stages_of_a_trainer(name, start):
    script = TRAINERS[name].replace("Model()", "model := Model()")
    second = script[script.index(start) :].replace('"checkpoints"', '"second"')
    keep = "first = dict(globals())\n"
    assert "from step 1 of stage 2" in assert_exact(script + keep + second)


@pytest.mark.slow
def test_workers_in_a_lightning_trainer():
    # The script runs in this process, so a worker that is not forked could not import it.
    workers = "num_workers=1, multiprocessing_context='fork'"
    mistake = {"DataLoader(data, 4,": f"DataLoader(Samples(), 4, {workers},"}
    remedy = {'"checkpoints"': '"checkpoints", replay_batches=True'}
    phrases = ["data differs first", "replay_batches=True"]
    follow_advice(TRAINERS["lightning"], mistake, phrases, remedy)


@pytest.mark.slow
def test_a_random_collator_in_a_transformers_trainer():
    collator = "lambda rows: {'x': rows[0]['x'][None] + torch.rand(4)}"
    mistake = {"train_dataset=": f"data_collator={collator}, train_dataset="}
    remedy = {" + torch.rand(4)": "", "super().forward(x)": "super().forward(x + torch.rand(4))"}
    follow_advice(TRAINERS["transformers"], mistake, ["data differs first", "forward()"], remedy)
