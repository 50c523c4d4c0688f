// Device memory and pinned memory, and the detection of races on device memory.
#pragma once

#include <ATen/EmptyTensor.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>

#include <set>

#include "clocks.h"

namespace sim {

// --- contexts ---------------------------------------------------------------------------------

inline auto& contexts = *new std::set<int>;

inline void create_context(int device) {
  Lock lock;
  contexts.insert(device);
}

// --- device memory ----------------------------------------------------------------------------

struct Access {
  Stamp stamp;
  const Stream* stream;
  size_t begin, end;
  bool write;
  string what;

  string describe() const { return (write ? "WRITE in " : "READ in ") + stream->name + " by " + what; }
};

struct Block {
  void* data;
  size_t size;
  int device;
  Stream* stream;  // in which it was allocated
  std::vector<Access> accesses;
  std::set<const Stream*> recorded;  // by record_stream()
};

struct Usage {
  int64_t current = 0, peak = 0;
};

inline std::array<Usage, MAX_DEVICES> usage;
// Blocks that were freed while other streams used them, by the stream that may get them again.
inline auto& freed = *new std::map<const Stream*, std::vector<Block>>;

inline void* allocate_aligned(size_t size) {
  constexpr size_t alignment = 512;
  void* data = aligned_alloc(alignment, (size / alignment + 1) * alignment);
  TORCH_CHECK_WITH(OutOfMemoryError, data, "sim out of memory. Tried to allocate ", size, " bytes");
  return data;
}

inline void report_race(const string& text, const Access& earlier) {
  const bool waited = any_thread.completed.covers(earlier.stamp);
  note("race", text + earlier.describe() + (waited ? " (only another thread waited for it)" : ""));
}

inline void release(void* context) {
  std::unique_ptr<Block> block(static_cast<Block*>(context));
  free(block->data);
  Lock lock;
  usage[block->device].current -= block->size;
  // Reference counts order a free after other threads in ways that the clocks do not see.
  // CUDA's allocator waits for all work that a recorded stream has at this point.
  std::erase_if(block->accesses, [&](const Access& access) {
    auto follows = [&](const Stream* stream) { return stream->clock.covers(access.stamp); };
    return follows(block->stream) || any_thread.completed.covers(access.stamp) ||
        std::any_of(block->recorded.begin(), block->recorded.end(), follows);
  });
  if (!block->accesses.empty()) freed[block->stream].push_back(*block);
}

inline Block* block_of(const c10::DataPtr& data) {
  return data.get_deleter() == release ? static_cast<Block*>(data.get_context()) : nullptr;
}

// A caching allocator may hand out any large enough block that was freed in the same stream.
inline void check_reuse(const Stream& stream, size_t size) {
  std::erase_if(freed[&stream], [&](Block& block) {
    std::erase_if(block.accesses, [&](const Access& a) { return stream.clock.covers(a.stamp); });
    if (block.size < size) return block.accesses.empty();
    for (auto& access : block.accesses)
      report_race("REUSE by " + stream.name + " of memory freed during ", access);
    return true;
  });
}

struct DeviceAllocator final : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t size) override {
    const c10::Device device(SIM, current_device);
    if (!size) return {nullptr, device};
    const string place = where();
    Stream& stream = current_stream(current_device);
    auto* block = new Block{allocate_aligned(size), size, current_device, &stream};
    memset(block->data, 0xff, size);  // NaN, so that reads of uninitialized memory show
    Lock lock;
    create_context(current_device);
    auto& used = usage[current_device];
    used.peak = std::max(used.peak, used.current += size);
    // Earlier work of this stream may still use the memory, so other streams must wait for it.
    const Stamp stamp = clock_of(stream).latest(stream.number);
    check_reuse(stream, size);
    block->accesses.push_back({stamp, &stream, 0, size, true, "allocation " + place});
    return {block->data, block, release, device};
  }
  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override {}
  void recordStream(const c10::DataPtr& data, c10::Stream stream) override {
    Lock lock;
    if (auto* block = block_of(data)) block->recorded.insert(&stream_of(stream));
  }
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex device) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    for (auto* bytes : {&stats.allocated_bytes[0], &stats.reserved_bytes[0]}) {
      bytes->current = usage[device].current;
      bytes->peak = usage[device].peak;
    }
    return stats;
  }
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void resetPeakStats(c10::DeviceIndex device) override { usage[device].peak = usage[device].current; }
};

inline DeviceAllocator& device_allocator = *new DeviceAllocator;

// --- kernels ----------------------------------------------------------------------------------

struct Operand {
  Tensor tensor;
  bool write;
};

inline void check_access(Block& block, const Access& now) {
  for (auto& earlier : block.accesses) {
    const bool overlap = earlier.begin < now.end && now.begin < earlier.end;
    if (overlap && (now.write || earlier.write) && !now.stream->clock.covers(earlier.stamp))
      report_race(now.describe() + " is not ordered after ", earlier);
  }
  // Whatever races with an access that this one replaces also races with this one.
  std::erase_if(block.accesses, [&](const Access& earlier) {
    const bool inside = now.begin <= earlier.begin && earlier.end <= now.end;
    return inside && (now.write || (!earlier.write && now.stream->clock.covers(earlier.stamp)));
  });
  block.accesses.push_back(now);
}

// Accounts for one kernel in the current stream of a device.
inline Stamp launch(int device, const std::vector<Operand>& operands, const string& what) {
  Lock lock;
  create_context(device);
  Stream& stream = current_stream(device);
  stream.clock.join(this_thread().completed);
  const Stamp stamp = stream.clock.advance(stream.number);
  note("kernel", "");
  for (auto& [x, write] : operands) {
    Block* block = x.numel() ? block_of(x.storage().data_ptr()) : nullptr;
    if (!block) continue;
    const size_t begin = x.storage_offset() * x.itemsize();
    const size_t end =
        at::detail::computeStorageNbytes(x.sizes(), x.strides(), x.itemsize(), x.storage_offset());
    check_access(*block, {stamp, &stream, begin, end, write, what});
  }
  return stamp;
}

inline void resize_storage(const c10::Storage& storage, size_t size) {
  c10::DeviceGuard guard(storage.device());
  auto data = device_allocator.allocate(size);
  if (storage.data() && size) memcpy(data.get(), storage.data(), std::min(size, storage.nbytes()));
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(size);
}

// --- pinned memory ----------------------------------------------------------------------------

inline auto& pinned_sizes = *new std::map<const char*, size_t>;

struct PinnedAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    note("pinned", where(), size);
    void* data = allocate_aligned(size);
    Lock lock;
    if (contexts.empty()) create_context(current_device);  // Any context can pin memory.
    pinned_sizes[static_cast<char*>(data)] = size;
    return {data, data, unpin, c10::kCPU};
  }
  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }

  static void unpin(void* data) {
    Lock lock;
    pinned_sizes.erase(static_cast<char*>(data));
    free(data);
  }
};

inline PinnedAllocator& pinned_allocator = *new PinnedAllocator;

inline bool is_pinned(const void* data) {
  const auto* address = static_cast<const char*>(data);
  Lock lock;
  auto after = pinned_sizes.upper_bound(address);
  if (after == pinned_sizes.begin()) return false;
  const auto& [begin, size] = *std::prev(after);
  return address < begin + size;
}

}  // namespace sim
