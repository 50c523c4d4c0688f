"""torchmetrics metrics give the result of one process after a plain ``hvd.init()``."""

from collections.abc import Callable
from typing import Any

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.comm import run_threads
from hpc_dl.errors import MismatchError

pytestmark = pytest.mark.system

tm = pytest.importorskip("torchmetrics")

_generator = torch.Generator().manual_seed(0)
SCORES = torch.rand(23, 3, generator=_generator, dtype=torch.float64)
TARGETS = torch.rand(23, 3, generator=_generator, dtype=torch.float64)
LABELS = TARGETS.argmax(1)
QUERIES = torch.arange(23) % 4
TEXTS = [" ".join("abc"[int(3 * x)] for x in row) for row in torch.cat([SCORES, TARGETS], 1)]


class Seen(tm.Metric):
    """States with a reduction of its own, with booleans, and with objects that are no tensors."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.add_state("product", torch.ones(3).double(), lambda states: states.prod(0))
        self.add_state("labels", torch.zeros(3, dtype=torch.bool), "max")
        self.add_state("texts", [], None)

    def update(self, rows: torch.Tensor) -> None:
        self.product *= (SCORES[rows] + 0.5).prod(0)
        self.labels[LABELS[rows]] = True
        self.texts += [TEXTS[row] for row in rows]

    def compute(self) -> tuple[torch.Tensor, ...]:
        return self.product, self.labels, torch.tensor(sorted(map(TEXTS.index, self.texts)))


def classes(rows: torch.Tensor) -> tuple[torch.Tensor, ...]:
    return SCORES[rows], LABELS[rows]


def values(rows: torch.Tensor) -> tuple[torch.Tensor, ...]:
    return SCORES[rows], TARGETS[rows]


def collection() -> Any:
    kinds = tm.Accuracy, tm.F1Score, tm.Recall, tm.AUROC
    return tm.MetricCollection([kind("multiclass", num_classes=3) for kind in kinds])


# A function that creates the metric, and one that returns the arguments of an update.
METRICS: dict[str, tuple[Callable[[], Any], Callable[[torch.Tensor], tuple[Any, ...]]]] = {
    "sum": (lambda: tm.ConfusionMatrix("multiclass", num_classes=3), classes),
    "min": (tm.MinMetric, lambda rows: (SCORES[rows],)),
    "concatenated": (lambda: tm.AUROC("multiclass", num_classes=3), classes),
    "stacked": (lambda: tm.PearsonCorrCoef(3).set_dtype(torch.float64), values),
    "reshaped by updates": (lambda: tm.ExplainedVariance("raw_values"), values),
    "lists": (
        tm.retrieval.RetrievalMAP,
        lambda rows: (SCORES[rows, 0], LABELS[rows] > 0, QUERIES[rows]),
    ),
    "collection": (collection, classes),
    "composed": (lambda: 2 * tm.MeanSquaredError() + tm.MeanAbsoluteError(), values),
    "wrapped": (lambda: tm.MultioutputWrapper(tm.MeanAbsoluteError(), 3), values),
    "custom": (Seen, lambda rows: (rows,)),
}


def on_ranks(function: Callable[[int], Any], size: int = 3) -> list[Any]:
    def rank_main(comm: Any) -> Any:
        hvd.init(comm)
        try:
            return function(comm.rank)
        finally:
            hvd.shutdown()

    return run_threads(size, rank_main)


@pytest.mark.filterwarnings("ignore:The ``compute`` method")
@pytest.mark.parametrize("shares", [(8, 8, 7), (0, 19, 4)], ids=["even", "one has none"])
@pytest.mark.parametrize("name", METRICS)
def test_a_metric_gives_the_result_of_one_process(name: str, shares: tuple[int, ...]) -> None:
    create, arguments = METRICS[name]

    @torch.inference_mode()
    def evaluate(rows: torch.Tensor, last: torch.Tensor) -> list[Any]:
        metric = create()
        for batch in rows.split(4) if len(rows) else ():
            metric.update(*arguments(batch))
        first = metric.compute()
        metric.update(*arguments(last))  # The states are this rank's own again.
        return [first, metric.compute()]

    rows = torch.arange(23)
    expected = evaluate(rows, rows[:6])
    for found in on_ranks(lambda rank: evaluate(rows.split(shares)[rank], rows.split(2)[rank])):
        torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-6)


def test_a_batch_and_a_metric_that_opts_out_stay_local() -> None:
    def evaluate(rank: int) -> list[float]:
        local = tm.SumMetric(sync_on_compute=False)
        deciding = tm.SumMetric(distributed_available_fn=lambda: False)
        for metric in local, deciding:
            metric.update(rank)
        return [float(x) for x in (tm.SumMetric()(rank), local.compute(), deciding.compute())]

    assert on_ranks(evaluate) == [[rank] * 3 for rank in range(3)]


def test_a_horovod_script_combines_its_metrics_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPC_DL_AS_HOROVOD", "1")

    def evaluate(rank: int) -> float:
        metric = tm.SumMetric()
        metric.update(1 + rank)
        total = hvd.allreduce(metric.compute(), op=hvd.Sum)
        if rank == 0:
            metric.update(1)
            assert metric.compute() == 2
        return float(total)

    assert on_ranks(evaluate) == [6] * 3


def test_a_metric_keeps_its_own_gather() -> None:
    def evaluate(rank: int) -> float:
        metric = tm.SumMetric(dist_sync_fn=lambda x, group: hvd.allgather_object(x)[1:])
        metric.update(1 + rank)
        return float(metric.compute())

    assert on_ranks(evaluate) == [5] * 3


def test_a_metric_that_is_synchronized_in_each_step_has_the_gradient_of_one_process() -> None:
    def gradient(rows: torch.Tensor) -> torch.Tensor:
        weight = torch.ones(3, dtype=torch.float64, requires_grad=True)
        metric = tm.PearsonCorrCoef(3, dist_sync_on_step=True).set_dtype(torch.float64)
        metric(SCORES[rows] ** weight, TARGETS[rows]).sum().backward()
        assert weight.grad is not None
        return weight.grad

    rows = torch.arange(23)
    found = on_ranks(lambda rank: hvd.allreduce(gradient(rows[rank::3])))
    torch.testing.assert_close(found, [gradient(rows)] * 3)


def test_a_metric_of_one_rank_is_an_error_on_all_ranks() -> None:
    def train(rank: int) -> None:
        model, metric = torch.nn.Linear(1, 1), tm.MeanMetric()
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
        metric.update(1.0)

        def log_and_step() -> None:
            if rank == 0:
                metric.compute()
            model(torch.ones(1)).backward()
            optimizer.step()

        with pytest.raises(MismatchError, match=r"'MeanMetric'.*sync_on_compute=False"):
            log_and_step()

    on_ranks(train)
