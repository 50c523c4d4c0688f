"""Which compressors go with which optimizers, and the policy of shared momentum."""

import pytest

from hpc_dl.compress import Auto, Policy, compatibility, make, names, only, policy_of, unchecked
from hpc_dl.compress.compatibility import OptimizerTraits, check_optimizer
from hpc_dl.compress.policy import shared_momentum
from hpc_dl.errors import OptionError

SGD = OptimizerTraits("SGD", "sgd")
MOMENTUM = OptimizerTraits("SGD", "sgd", momentum=0.9)
ADAM = OptimizerTraits("AdamW", "adaptive")
LION = OptimizerTraits("Lion", "sign")
OTHER = OptimizerTraits("LBFGS", "other")
SHARED = OptimizerTraits("OneBitAdam", "adaptive", shared_momentum=0.9)

#: Class names in torch, in Keras and in packages of optimizers.
ADAPTIVE = """
    Adam AdamW NAdam RAdam Adamax FusedAdam AdamP AdamW8bit GaLoreAdamW SparseAdam
    DAdaptAdam Adagrad Adadelta RMSprop RMSpropTF Adafactor Lamb Ftrl Adan AdaBelief
    AdaBound Adahessian ADOPT SophiaG Shampoo DistributedShampoo SOAP Prodigy NovoGrad
    NvNovoGrad MADGRAD LaProp Yogi CAME Ranger21 DiffGrad AdEMAMix ScheduleFreeAdamW
    AdaSmooth
"""
#: Optimizer, compression, and the remedy that the error names.
REFUSED = [
    (MOMENTUM, "dgc", "momentum=0"),
    (MOMENTUM, "demo", "momentum=0"),
    (MOMENTUM, "topk:momentum=0.5", "momentum=0"),
    (OptimizerTraits("Muon", "other", momentum=0.95), "dgc", "momentum=0"),
    (ADAM, "dgc", "SGD with momentum=0"),
    (ADAM, "demo", "SGD with momentum=0"),
    (LION, "dgc", "SGD with momentum=0"),
    (LION, "demo", "SGD with momentum=0"),
    (ADAM, "onebit", "OneBitAdam"),
    (ADAM, "onebit:error_feedback=int8", "OneBitAdam"),
    (SHARED, "onebit", "their built-in compression"),
    (SGD, shared_momentum("onebit", 0.9, 5), "their built-in compression"),
    (SHARED, shared_momentum("onebit", 0.8, 5), "their built-in compression"),
    (SHARED, shared_momentum("signsgd", 0.9, 5), "'onebit'"),
    (SHARED, shared_momentum("demo", 0.9, 5), "without momentum"),
]
ALLOWED = [
    (SGD, "dgc"),
    (SGD, "demo"),
    (OTHER, "dgc"),
    (MOMENTUM, "dgc:momentum=0"),
    (MOMENTUM, "onebit"),
    (MOMENTUM, "powersgd:rank=2"),
    (OTHER, "onebit"),
    (MOMENTUM, "signsgd:scale=0.003"),
    (LION, "int8"),
    (LION, "fp16"),
    (ADAM, "int8"),
    (ADAM, "int8:error_feedback=fp32"),
    (ADAM, "int4"),
    (ADAM, "none"),
    (SHARED, shared_momentum("onebit", 0.9, 5)),
    (SHARED, shared_momentum("none", 0.9, 5)),
    (SHARED, shared_momentum("topk:ratio=0.1", 0.9, 5)),
]


def described(value: object) -> str:
    return value.name if isinstance(value, OptimizerTraits) else ""


@pytest.mark.parametrize(("optimizer", "compression", "remedy"), REFUSED, ids=described)
def test_pairs_that_do_not_converge_are_refused_with_a_remedy(optimizer, compression, remedy):
    with pytest.raises(OptionError, match=r"hpc_dl\.compress\.unchecked") as refusal:
        check_optimizer(optimizer, policy_of(compression))
    assert remedy in str(refusal.value)
    policy = unchecked(compression)
    assert check_optimizer(optimizer, policy) == (policy, [])


@pytest.mark.parametrize(("optimizer", "compression"), ALLOWED, ids=described)
def test_other_pairs_pass_unchanged(optimizer, compression):
    policy = policy_of(compression)
    assert check_optimizer(optimizer, policy) == (policy, [])


@pytest.mark.parametrize("name", names())
def test_the_defaults_of_every_compressor_go_with_some_optimizer(name):
    compatibility.check_error_feedback(policy_of(name))
    check_optimizer(SGD, policy_of(name))


@pytest.mark.parametrize(
    "name", [n for n in names() if make(n).compressor.needs_feedback and n != "eden"]
)
def test_compressors_that_need_error_feedback_are_refused_without_it(name):
    policy = policy_of(f"{name}:error_feedback=off")
    for refuse in (
        compatibility.check_error_feedback,
        lambda p: check_optimizer(SGD, p),
        lambda p: check_optimizer(OTHER, p),
    ):
        with pytest.raises(OptionError, match="leave error_feedback at its default"):
            refuse(policy)
    compatibility.check_error_feedback(unchecked(policy))


@pytest.mark.parametrize(
    "spec", ["int4:stochastic=true", "randomk:scale=true", "qsgd", "int8", "eden:bits=1"]
)
def test_unbiased_compressors_need_no_error_feedback(spec):
    compatibility.check_error_feedback(
        policy_of(f"{spec},error_feedback=off" if ":" in spec else spec)
    )


def test_signs_without_a_scale_are_refused_with_error_feedback():
    with pytest.raises(OptionError, match="'onebit'"):
        compatibility.check_error_feedback(policy_of("signsgd:error_feedback=fp32"))
    compatibility.check_error_feedback(policy_of("signsgd"))


def test_one_bad_rule_is_enough():
    with pytest.raises(OptionError, match="'onebit'"):
        check_optimizer(
            ADAM, policy_of([("*.bias", "none"), only("head.*", "onebit"), ("*", "int8")])
        )


@pytest.mark.parametrize("spec", ["topk", "powersgd", "qsgd:bits=2,error_feedback=fp32"])
def test_other_error_feedback_with_adaptive_optimizers_is_a_warning(spec):
    policy = policy_of([("a*", spec), ("b*", spec)])
    same, warnings = check_optimizer(ADAM, policy)
    assert same == policy
    (text,) = warnings
    assert all(words in text for words in ("delay", "lower beta1", "warmup=", "'eden'"))
    assert check_optimizer(MOMENTUM, policy_of(spec))[1] == []


@pytest.mark.parametrize(
    ("spec", "loses"),
    [
        *((spec, True) for spec in ("randomk", "sketch", "topk:ratio=0.01")),
        *((spec, False) for spec in ("topk", "powersgd", "threshold")),
    ],
)
def test_the_warning_says_whether_one_rank_alone_would_do_better(spec, loses):
    (text,) = check_optimizer(ADAM, policy_of(spec))[1]
    assert ("higher loss than one rank that trains alone" in text) == loses


@pytest.mark.parametrize("name", ["randomk", "sketch"])
def test_long_delays_with_momentum_are_a_warning(name):
    (text,) = check_optimizer(MOMENTUM, policy_of(name))[1]
    assert "can diverge at its usual learning rate" in text
    assert check_optimizer(SGD, policy_of(name))[1] == []


def test_signs_without_a_scale_with_sgd_are_a_warning():
    (text,) = check_optimizer(MOMENTUM, policy_of("signsgd"))[1]
    assert "signsgd:scale=" in text


@pytest.mark.parametrize("optimizer", [ADAM, LION])
def test_signs_without_a_scale_with_adaptive_optimizers_are_a_warning(optimizer):
    """Adam divides a sign by the root mean square of signs, which is one: it is allowed."""
    policy = policy_of("signsgd")
    same, warnings = check_optimizer(optimizer, policy)
    assert same == policy
    (text,) = warnings
    assert f"{optimizer.name} with compression='signsgd'" in text
    assert "learning rate" in text
    assert check_optimizer(optimizer, unchecked("signsgd"))[1] == []


@pytest.mark.parametrize("spec", ["onebit", "topk", "powersgd"])
def test_error_feedback_with_an_optimizer_that_takes_signs_is_a_warning(spec):
    same, (text,) = check_optimizer(LION, policy_of(spec))
    assert same == policy_of(spec)
    assert "momentum of Lion does not tolerate delay" in text
    assert "OneBitAdam" not in text  # It replaces Adam, not this optimizer.


@pytest.mark.parametrize(
    ("optimizer", "candidates"),
    [
        (MOMENTUM, ("none", "bf16", "int8")),
        (ADAM, ("none", "bf16", "int8", "eden")),
        (LION, ("none", "bf16", "int8")),
        (OptimizerTraits("Muon", "other", momentum=0.95), ("none", "bf16", "int8")),
        (compatibility.UNKNOWN, ("none", "bf16", "int8")),
    ],
    ids=described,
)
def test_auto_considers_only_what_keeps_the_loss(optimizer, candidates):
    policy, warnings = check_optimizer(optimizer, policy_of(Auto(steps=3)))
    assert (policy.auto, warnings) == (Auto(candidates, steps=3), [])
    assert check_optimizer(optimizer, policy) == (policy, [])


def test_auto_drops_listed_candidates_only_if_they_are_refused():
    policy, (warning,) = check_optimizer(ADAM, policy_of(Auto(("none", "topk", "onebit"))))
    assert policy.auto == Auto(("none", "topk"))
    assert "'topk'" in warning
    with pytest.raises(OptionError, match="none of the candidates"):
        check_optimizer(ADAM, policy_of(Auto(candidates=("onebit", "dgc"))))


@pytest.mark.parametrize(
    ("name", "family"),
    [
        *((name, "adaptive") for name in ADAPTIVE.split()),
        *((name, "sgd") for name in ("SGD", "ASGD", "FusedSGD", "SGDP", "ScheduleFreeSGD")),
        *((name, "sign") for name in ("Lion", "Lion8bit", "SignSGD", "Signum", "Tiger", "Rprop")),
        *((name, "other") for name in ("LBFGS", "Muon", "Lookahead", "Camera")),
    ],
)
def test_families_follow_from_class_names(name, family):
    assert compatibility.family_of(["MyOwn", name, "Optimizer", "object"]) == family


def test_shared_momentum_includes_all_parameters():
    policy = shared_momentum("onebit", 0.9, 7)
    scheme = policy.wire_format("bias", (1,), "float64").scheme
    assert scheme is not None
    assert (scheme.name, scheme.residual) == ("onebit", "fp32")
    assert (scheme.warmup, scheme.shared_momentum) == (7, 0.9)
    # Uncompressed parameters send momentum, too.
    assert shared_momentum("none", 0.9, 7).wire_format("bias", (1,), "float32").scheme is not None
    assert shared_momentum("fp16", 0.9, 7).wire_format("bias", (1,), "float32").scheme is not None


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (("onebit", 0.0, 5), "beta=0"),
        (("onebit", 1.0, 5), "beta=1"),
        (("onebit", 0.9, 0), "freeze_step=0"),
        (("onebit:warmup=3", 0.9, 5), "give freeze_step only"),
        (("auto", 0.9, 5), "'auto'"),
        ((Auto(), 0.9, 5), "'auto'"),
        (("nothing", 0.9, 5), "unknown compression"),
    ],
)
def test_bad_options_of_shared_momentum(options, said):
    with pytest.raises(OptionError, match=said):
        shared_momentum(*options)


def test_policies_are_checked_by_default():
    assert Policy(()).checked
    assert not unchecked("topk").checked
    assert unchecked("topk")._replace(checked=True) == policy_of("topk")
    assert check_optimizer(ADAM, unchecked("topk")) == (unchecked("topk"), [])


@pytest.mark.parametrize(
    ("compression", "reason"),
    [
        ("auto", "all-reduces"),
        ("powersgd", "needs all-reduces"),
        ("terngrad", "needs all-reduces"),
        ("topk:momentum=0.9", "applies momentum"),
        ("demo", "applies momentum"),
        ("signsgd", "without a scale"),
        ("int8:warmup=3", "warm-up"),
    ],
)
def test_compression_that_does_not_go_with_messages_is_refused(compression, reason):
    with pytest.raises(OptionError, match=f"{reason}.*valid here: fp16, bf16, fp8, int8"):
        compatibility.check_messages(policy_of(compression))


def test_other_compression_goes_with_messages():
    compatibility.check_messages(policy_of([("*.bias", "none"), ("a*", "fp16"), ("*", "onebit")]))
