"""Fixed sequences for the machine of ``test_training.py``, each of which once went wrong.

The machine compares the weights after every rule, and after three more steps at the end.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from .test_training import Training
from .training_problem import Options

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")]

LOCAL_SGD = Options(strategy="local_sgd", every=2)
DILOCO = Options(strategy="diloco", every=2)
POST_LOCAL = Options(strategy="post_local", every=2)
FIRST = frozenset({"first"})


@contextmanager
def training(
    options: Options, size: int = 2, rolls_back: bool = False, refusal: str | None = None
) -> Iterator[Training]:
    """Yield a running job, and check that it has raised no error but the one that is named."""
    machine = Training()
    try:
        machine.launch(size=size, options=options, frozen=frozenset(), rolls_back=rolls_back)
        yield machine
    finally:
        machine.teardown()
    if refusal is None:
        assert machine.refusals == []
    else:
        assert [refusal in error for error in machine.refusals] == [True]


def train(machine: Training, steps: int, set_to_none: bool = True) -> None:
    machine.train(steps=steps, clearing=("optimizer", set_to_none), branch="all", clip=False)


def test_zero_refuses_a_second_step_with_the_same_gradients():
    with training(Options(shard="optimizer"), refusal="zero_grad()") as machine:
        train(machine, 1)
        machine.step()


def test_zero_keeps_its_gradients_through_a_second_synchronize():
    with training(Options(shard="optimizer")) as machine:
        machine.backward(branch="all")
        machine.clip(synchronize=True)
        machine.clip(synchronize=True)
        machine.step()


@pytest.mark.parametrize("options", [LOCAL_SGD, DILOCO])
def test_finish_keeps_weights_that_were_loaded_after_the_last_round(options):
    with training(options) as machine:
        train(machine, 2)
        machine.load_weights(seed=10, finish=False)
        machine.finish()


def test_a_frozen_layer_with_a_gradient_stays_equal_on_all_ranks():
    with training(LOCAL_SGD) as machine:
        train(machine, 2)
        machine.freeze(frozen=FIRST)
        train(machine, 2, set_to_none=False)
        machine.finish()


def test_freezing_a_layer_after_a_resume_ends_the_saved_round():
    with training(LOCAL_SGD) as machine:
        train(machine, 1)
        machine.checkpoint_and_resume(size=2)
        machine.freeze(frozen=FIRST)


def test_a_rollback_returns_to_the_layers_of_the_saved_round():
    with training(DILOCO, rolls_back=True) as machine:
        train(machine, 1)
        machine.checkpoint()
        machine.freeze(frozen=FIRST)
        train(machine, 2)
        machine.diverge_and_roll_back()


def test_a_strategy_rolls_back_to_the_checkpoint_of_another_world_size():
    with training(LOCAL_SGD, rolls_back=True) as machine:
        train(machine, 1)
        machine.checkpoint_and_resume(size=3)
        machine.diverge_and_roll_back()


def test_a_round_that_is_restored_after_finish_is_averaged_at_the_end():
    with training(LOCAL_SGD) as machine:
        train(machine, 1)
        machine.save()
        machine.finish()
        machine.restore()
        machine.end_and_resume()


def test_a_job_that_has_resumed_in_mid_round_can_end_without_a_step():
    with training(LOCAL_SGD) as machine:
        train(machine, 1)
        machine.checkpoint_and_resume(size=2)
        machine.end_and_resume()


@pytest.mark.parametrize(
    ("options", "before", "after"),
    [(DILOCO, 0, "finish"), (DILOCO, 1, "train"), (DILOCO, 1, "resume"), (POST_LOCAL, 0, "train")],
)
def test_a_loaded_optimizer_state_replaces_that_of_the_strategy(options, before, after):
    with training(options) as machine:
        train(machine, before)
        machine.save_state_dicts()
        train(machine, 2)
        if after == "finish":
            machine.finish()
        if after == "resume":
            machine.checkpoint_and_resume(size=2)
        machine.load_state_dicts(into_new_optimizer=False)


@pytest.mark.parametrize(("before", "sets_weights"), [(0, False), (1, False), (1, True)])
def test_a_checkpoint_holds_a_state_that_was_loaded_just_before(before, sets_weights):
    with training(DILOCO) as machine:
        train(machine, before)
        machine.save_state_dicts()
        train(machine, 2)
        machine.load_state_dicts(into_new_optimizer=False)
        if sets_weights:
            machine.load_weights(seed=10, finish=False)
        machine.checkpoint_and_resume(size=2)


def test_freezing_a_layer_keeps_a_loaded_global_model():
    with training(LOCAL_SGD) as machine:
        train(machine, 1)
        machine.save_state_dicts()
        machine.load_state_dicts(into_new_optimizer=True)
        machine.freeze(frozen=FIRST)


def test_post_local_sgd_counts_the_steps_of_a_single_rank():
    with training(POST_LOCAL, size=1) as machine:
        train(machine, 3)
        machine.checkpoint_and_resume(size=2)


@pytest.mark.parametrize("size", [2, 3])
def test_a_rank_without_optimizer_state_takes_that_of_others_only_on_another_size(size):
    with training(DILOCO) as machine:
        machine.train_with_skipped_batch(rank=0, passes="all", clip=None)
        machine.checkpoint_and_resume(size=size)


def test_clipping_before_a_late_reduction_is_refused_when_a_rank_skips_its_batch():
    with training(Options(), size=3, refusal="optimizer.synchronize()") as machine:
        machine.train(steps=2, clearing=("model", True), branch="separate", clip=False)
        machine.train_with_skipped_batch(clip="at once", passes="last", rank=-1)


def test_the_outer_momentum_outlives_two_changes_of_layers_without_a_step():
    with training(DILOCO) as machine:
        train(machine, 2)
        machine.freeze(frozen=frozenset({"second"}))
        machine.finish()
        machine.freeze(frozen=FIRST)


def test_a_rank_without_a_batch_synchronizes_after_the_model_has_dropped_a_sharded_step():
    with training(Options(shard="optimizer")) as machine:
        machine.backward(branch="all")
        machine.clip(synchronize=True)
        machine.zero_grad(clearing=("model", True))
        machine.both(("backward", machine.batch(skipped_by=1)), ("clip", True), ("step",))
        machine.end_step()
