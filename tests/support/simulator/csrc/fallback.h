// All other operators run the CPU's kernel at once, on aliases of the device's memory.
#pragma once

#include <ATen/SparseTensorImpl.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/_sparse_coo_tensor_with_dims_and_tensors.h>

#include "tensors.h"

namespace sim {

inline string name_of(const c10::OperatorHandle& op) {
  const string& name = op.schema().name();
  return name.substr(name.find("::") + 2);
}

inline bool is_written(const c10::Argument& argument) {
  return argument.alias_info() && argument.alias_info()->isWrite();
}

// Replaces each tensor in a value, which may be a list.
template <typename Function>
void map_tensors(c10::IValue& value, Function function) {
  if (value.isTensor() && value.toTensor().defined()) {
    value = function(value.toTensor());
  } else if (value.isList()) {
    auto list = value.toList().copy();
    for (size_t i = 0; i < list.size(); i++) {
      c10::IValue element = list.get(i);
      map_tensors(element, function);
      list.set(i, element);
    }
    value = list;
  }
}

// The arguments of a boxed call, at the end of the stack.
struct Arguments {
  const std::vector<c10::Argument>& schema;
  c10::IValue* values;

  Arguments(const c10::OperatorHandle& op, torch::jit::Stack* stack)
      : schema(op.schema().arguments()), values(stack->data() + stack->size() - schema.size()) {}

  // Returns null if the operator has no argument of this name.
  c10::IValue* find(const string& name) const {
    for (size_t i = 0; i < schema.size(); i++)
      if (schema[i].name() == name) return values + i;
    return nullptr;
  }
  bool is_tensor(const string& name) const { return find(name) && find(name)->isTensor(); }

  template <typename Function>
  void map(Function function) const {
    for (size_t i = 0; i < schema.size(); i++) map_tensors(values[i], function);
  }
};

// index_put_ copies CPU indices to the device, and turns masks into indices with nonzero(). One mask
// with one value becomes masked_fill_.
inline bool index_put_synchronizes(const Arguments& arguments) {
  int indices = 0, masks = 0, on_host = 0;
  map_tensors(*arguments.find("indices"), [&](const Tensor& index) {
    indices += 1;
    masks += index.scalar_type() == at::kBool || index.scalar_type() == at::kByte;
    on_host += !on_device(index);
    return index;
  });
  const bool fills = indices == 1 && arguments.find("values")->toTensor().numel() == 1 &&
      !arguments.find("accumulate")->toBool();
  return on_host || (masks && !fills);
}

// Tells whether CUDA's kernel makes the host wait: for a value, the size of its result or an error.
inline bool synchronizes(const string& name, const Arguments& arguments) {
  static const std::set<string> always = {
      "_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount",
      "_unique", "_unique2", "unique_dim", "unique_consecutive", "unique_dim_consecutive",
      "_linalg_eigh", "_linalg_svd", "linalg_eig", "_linalg_eigvals", "linalg_lstsq",
      "linalg_matrix_exp", "_coalesce", "_to_sparse"};
  if (name == "repeat_interleave") return arguments.find("output_size")->isNone();
  if (name == "_index_put_impl_") return index_put_synchronizes(arguments);
  if (name == "masked_fill_" || name == "index_fill_")
    return arguments.is_tensor("value") && on_device(arguments.find("value")->toTensor());
  if (name == "normal") return arguments.is_tensor("std");
  if (name == "histc")
    return arguments.find("min")->toScalar().toDouble() == arguments.find("max")->toScalar().toDouble();
  return always.contains(name);
}

inline Tensor make_sparse(const Tensor& like, const Tensor& indices, const Tensor& values) {
  return at::_sparse_coo_tensor_with_dims_and_tensors(
      like.sparse_dim(), like.dense_dim(), like.sizes(), indices, values,
      values.options().layout(at::kSparse), like.is_coalesced());
}

inline at::SparseTensorImpl& sparse_parts(const Tensor& x) {
  return *static_cast<at::SparseTensorImpl*>(x.unsafeGetTensorImpl());
}

// One call of an operator: moves its arguments to the CPU, and its results back.
class HostCall {
 public:
  HostCall(const c10::OperatorHandle& op, torch::jit::Stack* stack)
      : op_(op), stack_(stack), name_(name_of(op)) {}

  // `kernel` consumes the arguments on the stack and leaves the results.
  template <typename Kernel>
  void run(Kernel kernel) {
    const Arguments arguments(op_, stack_);
    const bool waits = synchronizes(name_, arguments);
    move_to_host(arguments);
    kernel();
    for (auto& [x, alias, write] : inputs_)
      if (write) adopt_changes(x, alias);
    for (size_t i = stack_->size() - op_.schema().returns().size(); i < stack_->size(); i++)
      map_tensors((*stack_)[i], [&](const Tensor& result) { return to_device(result); });
    const string place = where();
    launch(device_->index(), operands_, name_ + " " + place);
    const bool is_item = name_ == "_local_scalar_dense";
    if (is_item) note("d2h", place, operands_[0].tensor.itemsize());
    if (waits) host_waits(clock_of(current_stream(device_->index())), is_item ? "item" : name_, place);
  }

 private:
  struct Input {
    Tensor tensor, alias;
    bool write;
  };

  void move_to_host(const Arguments& arguments) {
    bool mixed = false;
    for (size_t i = 0; i < arguments.schema.size(); i++) {
      auto& value = arguments.values[i];
      const bool write = is_written(arguments.schema[i]);
      const bool is_index = arguments.schema[i].name() == "indices" && value.isList();
      if (value.isDevice() && value.toDevice().type() == SIM) {
        device_ = with_index(value.toDevice());
        value = c10::Device(c10::kCPU);
      }
      map_tensors(value, [&](const Tensor& x) {
        if (!on_device(x)) {  // CUDA accepts indices and scalars from the CPU.
          mixed |= !is_index && (x.dim() > 0 || write);
          return x;
        }
        mixed |= device_ && *device_ != x.device();
        device_ = x.device();
        return to_host(x, write);
      });
    }
    TORCH_CHECK(
        device_ && !mixed,
        "Expected all tensors to be on the same device, but found at least two devices, in ", name_);
    if (auto* generator = arguments.find("generator")) *generator = host_generator(*generator);
  }

  at::Generator host_generator(const c10::IValue& given) const {
    const auto generator = given.isNone() ? default_generator(device_->index()) : given.toGenerator();
    TORCH_CHECK(
        generator.device().type() == SIM, "Expected a 'sim' device type for generator but found '",
        generator.device().type(), "'");
    return generator.get<Generator>()->inner;
  }

  // The CPU's kernel must see the same tensor, or the same storage, wherever the device's would.
  Tensor to_host(const Tensor& x, bool write) {
    if (!x.is_sparse()) operands_.push_back({x, write});
    if (auto known = by_tensor_.find(x.unsafeGetTensorImpl()); known != by_tensor_.end()) {
      inputs_[known->second].write |= write;
      return inputs_[known->second].alias;
    }
    Tensor alias;
    if (x.is_sparse()) {
      const auto& parts = sparse_parts(x);
      alias = make_sparse(x, to_host(parts.indices(), false), to_host(parts.values(), false));
    } else {
      auto& storage = storages_[x.storage().unsafeGetStorageImpl()];
      if (!storage) storage = host_storage(x.storage());
      alias = alias_in(x, storage);
    }
    by_tensor_[x.unsafeGetTensorImpl()] = by_alias_[alias.unsafeGetTensorImpl()] = inputs_.size();
    inputs_.push_back({x, alias, write});
    return alias;
  }

  // An `out=` tensor may have been resized, and a sparse one may have other entries.
  void adopt_changes(const Tensor& x, const Tensor& alias) {
    if (x.is_sparse()) {
      const auto& changed = sparse_parts(alias);
      auto& parts = sparse_parts(x);
      parts.raw_resize_(alias.sparse_dim(), alias.dense_dim(), alias.sizes());
      parts.set_indices_and_values_unsafe(copy_of(changed.indices()), copy_of(changed.values()));
      parts.set_coalesced(changed.coalesced());
      return;
    }
    const bool moved = alias.storage().data() != x.storage().data();
    if (moved || x.sizes() != alias.sizes() || x.strides() != alias.strides())
      restride(x, alias.sizes(), alias.strides(), alias.storage_offset());
    if (moved) host_alias(x).copy_(alias);
  }

  Tensor to_device(const Tensor& result) {
    if (auto known = by_alias_.find(result.unsafeGetTensorImpl()); known != by_alias_.end())
      return inputs_[known->second].tensor;
    if (!result.is_sparse()) return copy_of(result);
    const auto& parts = sparse_parts(result);
    return make_sparse(result, copy_of(parts.indices()), copy_of(parts.values()));
  }

  Tensor copy_of(const Tensor& host) {
    const Tensor dense = host.is_non_overlapping_and_dense() ? host : host.contiguous();
    Tensor x = sim::empty_strided(dense.sizes(), dense.strides(), dense.scalar_type(), {}, device_, {});
    host_alias(x).copy_(dense);
    operands_.push_back({x, true});
    return x;
  }

  const c10::OperatorHandle& op_;
  torch::jit::Stack* stack_;
  const string name_;
  std::optional<at::Device> device_;
  std::vector<Input> inputs_;
  std::vector<Operand> operands_;
  std::map<const c10::TensorImpl*, size_t> by_tensor_, by_alias_;
  std::map<const c10::StorageImpl*, c10::Storage> storages_;
};

inline bool is_view(const c10::OperatorHandle& op) {
  const auto& arguments = op.schema().arguments();
  return !arguments.empty() && arguments[0].alias_info() && !is_written(arguments[0]);
}

inline void fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const string name = name_of(op);
  // These touch only metadata, and the CPU's kernel does that for any device.
  if (is_view(op) || name == "set_" || name == "is_set_to")
    return op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
  HostCall(op, stack).run([&] { op.callBoxed(stack); });
}

inline void sparse_fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  // Torch uses one implementation of these for the CPU and CUDA; it calls dense operators.
  static const std::set<string> generic = {
      "_sparse_coo_tensor_with_dims", "_sparse_coo_tensor_with_dims_and_tensors", "empty",
      "empty_like", "clone", "copy_", "copy_sparse_to_sparse_", "zero_", "_nnz", "_dimI", "_dimV",
      "sparse_dim", "dense_dim", "is_coalesced", "_coalesced_", "sparse_resize_",
      "sparse_resize_and_clear_", "resize_as_sparse_"};
  if (is_view(op) || generic.contains(name_of(op)))
    return op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::SparseCPU), stack);
  HostCall(op, stack).run([&] { op.callBoxed(stack); });
}

// One kernel for all tensors if they share a device; otherwise one for each, as in CUDA.
inline void foreach_kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  std::set<std::pair<c10::DeviceType, int>> devices;
  Arguments(op, stack).map([&](const Tensor& x) {
    devices.insert({x.device().type(), x.device().index()});
    return x;
  });
  if (devices.size() == 1) return fallback(op, stack);
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

// Many CPUs multiply 16-bit matrices a hundred times slower than float32. Large ones are therefore
// multiplied in float32 and rounded once, as by tensor cores; small ones keep the CPU's exact bits.
inline void product_kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  constexpr int64_t LARGE = 1 << 14;
  HostCall(op, stack).run([&] {
    const Arguments arguments(op, stack);
    const auto dtype = arguments.values[0].toTensor().scalar_type();
    bool large = false, narrow = dtype == at::kHalf || dtype == at::kBFloat16;
    arguments.map([&](const Tensor& x) {
      large |= x.numel() > LARGE;
      narrow &= x.scalar_type() == dtype;
      return x;
    });
    if (!large || !narrow) return op.callBoxed(stack);
    arguments.map([](const Tensor& x) { return x.to(at::kFloat); });
    op.callBoxed(stack);
    for (size_t i = stack->size() - op.schema().returns().size(); i < stack->size(); i++)
      map_tensors((*stack)[i], [&](const Tensor& x) { return x.to(dtype); });
  });
}

}  // namespace sim
