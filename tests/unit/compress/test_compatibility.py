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
    *((ADAM, name, "'fp8'") for name in ("int8", "int4", "qsgd", "terngrad")),
    (ADAM, "int8:error_feedback=fp32", "'fp8'"),
    (LION, "int8", "'fp8'"),
    *((ADAM, name, "one rank alone") for name in ("topk", "randomk", "sketch", "powersgd")),
    *((MOMENTUM, name, "one rank alone") for name in ("randomk", "sketch", "onebit")),
    (LION, "onebit", "one rank alone"),
    (SGD, "signsgd", "signsgd:scale="),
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
    *((SGD, name) for name in ("onebit", "randomk", "sketch")),
    *((MOMENTUM, name) for name in ("int8", "int4", "topk", "randomk:ratio=0.1")),
    (MOMENTUM, "powersgd:rank=2"),
    (OTHER, "onebit"),
    (MOMENTUM, "signsgd:scale=0.003"),
    (LION, "fp8"),
    (LION, "fp16"),
    (ADAM, "fp8"),
    (ADAM, "fp8:error_feedback=fp32"),
    (ADAM, "int8:unchecked=true"),
    (ADAM, {"name": "topk", "error_feedback": "off", "unchecked": True}),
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
    check_optimizer(ADAM if name == "signsgd" else SGD, policy_of(name))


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


@pytest.mark.parametrize("spec", ["topk:ratio=0.1", "powersgd:rank=8", "threshold"])
def test_other_error_feedback_with_adaptive_optimizers_is_a_warning(spec):
    policy = policy_of([("a*", spec), ("b*", spec)])
    same, warnings = check_optimizer(ADAM, policy)
    assert same == policy
    (text,) = warnings
    assert all(words in text for words in ("delay", "lower beta1", "warmup=", "'fp8'"))
    assert check_optimizer(MOMENTUM, policy_of(spec))[1] == []


def test_uniform_levels_with_an_unknown_optimizer_are_a_warning():
    (text,) = check_optimizer(compatibility.UNKNOWN, policy_of("int8"))[1]
    assert "'fp8'" in text


def test_the_option_unchecked_applies_only_to_its_own_rule():
    with pytest.raises(OptionError, match="'int4:unchecked=true'"):
        check_optimizer(ADAM, policy_of([("a*", "int8:unchecked=true"), ("*", "int4")]))
    with pytest.raises(OptionError, match="unchecked"):
        check_optimizer(ADAM, policy_of("int8:unchecked=false"))
    # Checkpoints and the comparison of the ranks' options use this description.
    assert policy_of("int8:unchecked=true").describe() == policy_of("int8").describe()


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


@pytest.mark.parametrize("spec", ["topk:ratio=0.1", "threshold"])
def test_error_feedback_with_an_optimizer_that_takes_signs_is_a_warning(spec):
    same, (text,) = check_optimizer(LION, policy_of(spec))
    assert same == policy_of(spec)
    assert "momentum of Lion does not tolerate delay" in text
    assert "OneBitAdam" not in text  # It replaces Adam, not this optimizer.


@pytest.mark.parametrize("optimizer", [SGD, MOMENTUM, ADAM, LION, OTHER], ids=described)
def test_the_candidates_of_auto_suit_every_optimizer(optimizer):
    policy, warnings = check_optimizer(optimizer, policy_of("auto"))
    assert (policy.auto, warnings) == (Auto(("none", "bf16", "fp8")), [])


def test_auto_drops_listed_candidates_only_if_they_are_refused():
    policy, (warning,) = check_optimizer(
        ADAM, policy_of(Auto(("none", "topk:ratio=0.1", "onebit", "int8")))
    )
    assert policy.auto == Auto(("none", "topk:ratio=0.1"))
    assert "'topk'" in warning
    with pytest.raises(OptionError, match="none of the candidates"):
        check_optimizer(ADAM, policy_of(Auto(candidates=("onebit", "dgc"))))


@pytest.mark.parametrize(
    ("name", "family"),
    [
        *((name, "adaptive") for name in ADAPTIVE.split()),
        *(
            (name, "sgd")
            for name in ("SGD", "ASGD", "FusedSGD", "SGDP", "MomentumOptimizer", "ScheduleFreeSGD")
        ),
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
