// Autocast with CUDA's lists of operators. Boxed kernels compile much faster than torch's templates.
#pragma once

#include <ATen/autocast_mode.h>
#include <torch/library.h>

#include "fallback.h"

namespace sim {

using at::autocast::CastPolicy;

inline at::ScalarType widest_dtype(const Arguments& arguments) {
  auto dtype = at::autocast::get_autocast_dtype(SIM);
  arguments.map([&](const Tensor& x) {
    dtype = at::autocast::prioritize(dtype, x, SIM);
    return x;
  });
  return dtype;
}

template <CastPolicy policy>
void autocast_kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::DispatchKey::AutocastPrivateUse1);
  const Arguments arguments(op, stack);
  if (policy == CastPolicy::fp32_set_opt_dtype) {
    auto& dtype = *arguments.find("dtype");
    if (dtype.isNone() && at::autocast::is_eligible(arguments.values[0].toTensor(), SIM))
      dtype = at::kFloat;
  } else {
    const auto dtype = policy == CastPolicy::fp32 ? at::kFloat
        : policy == CastPolicy::promote           ? widest_dtype(arguments)
                                                  : at::autocast::get_autocast_dtype(SIM);
    arguments.map([&](const Tensor& x) { return at::autocast::cached_cast(dtype, x, SIM); });
  }
  op.callBoxed(stack);
}

inline void unsafe_to_autocast(const c10::OperatorHandle& op, torch::jit::Stack*) {
  TORCH_CHECK(false, name_of(op), " is unsafe to autocast");
}

template <CastPolicy policy>
void register_policy(torch::Library& library, std::initializer_list<const char*> names) {
  for (auto* name : names)
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&autocast_kernel<policy>>());
}

inline void register_autocast(torch::Library& library) {
#define NAME(op, ...) #op __VA_OPT__("." #__VA_ARGS__),
  register_policy<CastPolicy::lower_precision_fp>(library, {AT_FORALL_LOWER_PRECISION_FP(NAME)});
  register_policy<CastPolicy::fp32>(library, {AT_FORALL_FP32(NAME)});
  register_policy<CastPolicy::fp32>(library, {"norm.Scalar", "norm.ScalarOpt_dim"});
  register_policy<CastPolicy::fp32_set_opt_dtype>(library, {AT_FORALL_FP32_SET_OPT_DTYPE(NAME)});
  register_policy<CastPolicy::promote>(library, {AT_FORALL_PROMOTE(NAME)});
#undef NAME
  library.impl(
      "binary_cross_entropy", torch::CppFunction::makeFromBoxedFunction<&unsafe_to_autocast>());
}

}  // namespace sim
