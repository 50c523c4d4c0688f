// The kernels that allocate, resize and copy tensors.
#pragma once

#include <c10/util/strides.h>

#include "device.h"

namespace sim {

inline bool on_device(const Tensor& x) { return x.defined() && x.device().type() == SIM; }

inline c10::Storage host_storage(const c10::Storage& storage) {
  return c10::Storage(
      c10::Storage::use_byte_size_t(), storage.nbytes(),
      c10::DataPtr(storage.mutable_data(), c10::kCPU), c10::GetCPUAllocator(), /*resizable=*/true);
}

inline Tensor alias_in(const Tensor& x, c10::Storage storage) {
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), x.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(x.sizes(), x.strides(), x.storage_offset());
  alias._set_conj(x.is_conj());
  alias._set_neg(x.is_neg());
  return alias;
}

// Returns a CPU tensor in the same memory, which it does not keep alive.
inline Tensor host_alias(const Tensor& x) {
  return on_device(x) ? alias_in(x, host_storage(x.storage())) : x;
}

// Returns an alias of a CPU tensor that keeps it alive, and that is writable in any thread.
inline Tensor owning_alias(const Tensor& x) {
  c10::InferenceMode normal(false);
  auto* owner = new c10::Storage(x.storage());
  auto drop = [](void* storage) { delete static_cast<c10::Storage*>(storage); };
  c10::DataPtr data(owner->mutable_data(), owner, drop, c10::kCPU);
  return alias_in(x, c10::Storage(c10::Storage::use_byte_size_t(), owner->nbytes(), std::move(data)));
}

inline Tensor empty(
    at::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
    std::optional<at::Device> device, std::optional<bool> pin,
    std::optional<at::MemoryFormat> format) {
  TORCH_CHECK(!pin.value_or(false), "Only dense CPU tensors can be pinned");
  c10::DeviceGuard guard(device.value_or(at::Device(SIM)));
  const c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
  return at::detail::empty_generic(size, &device_allocator, keys, c10::dtype_or_default(dtype), format);
}

inline Tensor empty_strided(
    at::IntArrayRef size, at::IntArrayRef stride, std::optional<at::ScalarType> dtype,
    std::optional<at::Layout>, std::optional<at::Device> device, std::optional<bool>) {
  c10::DeviceGuard guard(device.value_or(at::Device(SIM)));
  const c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
  return at::detail::empty_strided_generic(
      size, stride, &device_allocator, keys, c10::dtype_or_default(dtype));
}

inline void restride(const Tensor& x, at::IntArrayRef size, at::IntArrayRef stride, int64_t offset) {
  const size_t needed = at::detail::computeStorageNbytes(size, stride, x.itemsize(), offset);
  if (needed > x.storage().nbytes()) resize_storage(x.storage(), needed);
  x.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride, offset);
}

inline const Tensor& resize_(
    const Tensor& x, at::IntArrayRef size, std::optional<at::MemoryFormat> format) {
  if (x.sizes() != size) restride(x, size, c10::contiguous_strides(size), x.storage_offset());
  if (format) x.unsafeGetTensorImpl()->empty_tensor_restride(*format);
  return x;
}

inline Tensor& set_storage(
    Tensor& x, c10::Storage storage, int64_t offset, at::IntArrayRef size, at::IntArrayRef stride) {
  TORCH_CHECK(
      storage.device() == x.device(), "Attempted to set the storage of a tensor on ", x.device(),
      " to a storage on ", storage.device());
  x.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(storage));
  const auto contiguous = c10::contiguous_strides(size);
  restride(x, size, stride.size() == size.size() ? stride : at::IntArrayRef(contiguous), offset);
  return x;
}

inline void record_stream(Tensor& x, at::Stream stream) {
  device_allocator.recordStream(x.storage().data_ptr(), stream);
}

inline void start_transfer(Transfer transfer) {
  // A host that never waits would otherwise keep a copy of every batch.
  constexpr int CHECKED_UPLOADS = 32;
  auto started = std::make_shared<Transfer>(std::move(transfer));
  int uploads = 0;
  {
    Lock lock;
    transfers.push_back(std::move(started));
    for (auto& each : transfers) uploads += !each->to_host;
  }
  take_transfers([&](const Transfer& each) { return !each.to_host && uploads-- > CHECKED_UPLOADS; });
}

// Lets the device see what earlier work of its stream has copied into pinned memory.
inline void complete_transfers_of(const Tensor& pinned, Stream& stream) {
  const Clock clock = clock_of(stream);
  const void* memory = pinned.storage().data();
  complete(take_transfers([&](const Transfer& each) {
    return each.pinned.storage().data() == memory && clock.covers(each.stamp);
  }));
}

inline Tensor& copy_(Tensor& to, const Tensor& from, bool non_blocking) {
  if (!to.numel() || to.is_same(from) || to.is_meta()) return to;
  const string place = where();
  const int device = (on_device(from) ? from : to).device().index();
  std::vector<Operand> operands;
  if (on_device(from)) operands.push_back({from, false});
  if (on_device(to)) operands.push_back({to, true});
  const Stamp stamp = launch(device, operands, "copy_ " + place);
  if (on_device(from) != on_device(to)) {
    const bool to_host = on_device(from);
    const string kind = to_host ? "d2h" : "h2d";
    const Tensor& host = to_host ? to : from;
    Stream& stream = current_stream(device);
    note(kind, place, to.nbytes());
    if (non_blocking && is_pinned(host.storage().data())) {
      if (!to_host) complete_transfers_of(host, stream);
      start_transfer({stamp, owning_alias(host), host_alias(from).clone(), to_host, place});
      if (to_host) return to;  // The values arrive when the host has waited.
    } else if (!non_blocking || to_host) {
      host_waits(clock_of(stream), kind, place);
    }
  }
  host_alias(to).copy_(host_alias(from));
  return to;
}

}  // namespace sim
