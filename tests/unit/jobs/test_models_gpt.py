"""The GPT computes what GPT-2 does, and continues a text without repeating work."""

import pytest

torch = pytest.importorskip("torch")

from hpc_dl.jobs.models.gpt_torch import GPT, Sizes, continue_text  # noqa: E402

pytestmark = pytest.mark.system

SIZES = Sizes(vocabulary=11, context=8, layers=2, width=6, heads=3)


def test_logits_are_those_of_transformers() -> None:
    """GPT2LMHeadModel of Transformers 5.27 has given these for the same weights."""
    model = GPT(SIZES).eval()
    with torch.no_grad():
        for number, (_, tensor) in enumerate(sorted(model.state_dict().items())):
            places = torch.arange(tensor.numel(), dtype=torch.float64)
            tensor.copy_(torch.sin(places * (0.7 + 0.01 * number)).reshape(tensor.shape) / 2)
        logits = model(torch.tensor([[3, 1, 4, 1, 5, 9, 2, 6]]))
    first = [0.73268, 0.68796, 0.49826, 0.20357, -0.13402]
    last = [0.65681, 0.58184, 0.38426, 0.10570, -0.19513]
    expected = torch.tensor([first, last])
    torch.testing.assert_close(logits[0, [0, -1], :5], expected, atol=1e-5, rtol=0)


@pytest.fixture
def model() -> GPT:
    """Return a model that has many different things to say."""
    torch.manual_seed(3)
    model = GPT(SIZES)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.normal_()
    return model


def test_a_new_model_expects_all_tokens_alike() -> None:
    torch.manual_seed(0)
    model = GPT(Sizes(256, 16, 2, 32, 4), dropout=0.1)
    tokens = torch.randint(256, (4, 17))
    logits = model(tokens[:, :-1]).flatten(0, 1)
    loss = torch.nn.functional.cross_entropy(logits, tokens[:, 1:].flatten())
    assert loss.item() == pytest.approx(5.545, abs=0.1)  # log 256


def test_one_token_more_repeats_no_work(model: GPT) -> None:
    text, cache = torch.tensor([[3, 1, 4, 1, 5, 9]]), None
    with torch.no_grad():
        for begin, end in ((0, 3), (3, 4), (4, 5), (5, 6)):
            logits, cache = model.extend(text[:, begin:end], cache)
            torch.testing.assert_close(logits, model(text[:, :end])[:, -1], rtol=1e-4, atol=1e-4)


def test_a_text_may_become_longer_than_the_context(model: GPT) -> None:
    one, again, other = (
        continue_text(model, [*range(11)] * 2, 30, temperature=9, seed=seed) for seed in (1, 1, 2)
    )
    assert len(one) == 30
    assert one == again != other


def test_it_stops_at_the_end_of_a_text(model: GPT) -> None:
    whole = continue_text(model, [3], 20, temperature=9)
    end = next(token for token in whole if token != whole[0])
    found = continue_text(model, [3], 20, end, temperature=9)
    assert found == whole[: whole.index(end) + 1]
