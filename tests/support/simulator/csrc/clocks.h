// Vector clocks for streams and host threads: which work is known to precede which.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/util/ThreadLocalDebugInfo.h>

#include <array>
#include <cstring>
#include <deque>
#include <memory>
#include <vector>

#include "log.h"

namespace sim {

using at::Tensor;

constexpr auto SIM = c10::DeviceType::PrivateUse1;
constexpr int MAX_DEVICES = 16;
constexpr int POOL_SIZE = 32;  // As in CUDA, new streams come from a pool, in turn.

// The `tick`-th operation of a stream or of a host thread.
struct Stamp {
  int owner;
  uint32_t tick;
};

class Clock {
 public:
  // Milliseconds that simulated slow links have added to the work before this point.
  double delay = 0;

  Stamp latest(int owner) const {
    return {owner, size_t(owner) < ticks_.size() ? ticks_[owner] : 0};
  }
  bool covers(Stamp stamp) const { return stamp.tick <= latest(stamp.owner).tick; }
  bool covers(const Clock& other) const {
    for (size_t i = 0; i < other.ticks_.size(); i++)
      if (!covers(other.latest(i))) return false;
    return true;
  }
  Stamp advance(int owner) {
    if (size_t(owner) >= ticks_.size()) ticks_.resize(owner + 1);
    return {owner, ++ticks_[owner]};
  }
  void join(const Clock& other) {
    if (other.ticks_.size() > ticks_.size()) ticks_.resize(other.ticks_.size());
    uint32_t* own = ticks_.data();
    const uint32_t* theirs = other.ticks_.data();
    for (size_t i = 0, n = other.ticks_.size(); i < n; i++)
      if (theirs[i] > own[i]) own[i] = theirs[i];
    delay = std::max(delay, other.delay);
  }

 private:
  std::vector<uint32_t> ticks_;
};

// --- host threads -----------------------------------------------------------------------------

// What a host thread knows, or what an event or a queue carries from one thread to another.
struct Knowledge : c10::DebugInfoBase {
  Clock completed;  // work of streams that the host has waited for
  Clock issued;     // collectives that host threads have issued
  int thread = -1;  // its place in `issued`, from its first collective on

  void join(const Knowledge& other) {
    Lock lock;
    completed.join(other.completed);
    issued.join(other.issued);
  }
};

// What any thread knows. Threads that Python did not start get the benefit of the doubt, and use it.
inline Knowledge& any_thread = *new Knowledge;

// Torch hands debug info to the autograd thread, which thereby counts as the caller of backward().
inline Knowledge& this_thread() {
  auto* own = c10::ThreadLocalDebugInfo::get(c10::DebugInfoKind::TEST_INFO);
  return own ? *static_cast<Knowledge*>(own) : any_thread;
}

inline void enter_thread(const std::shared_ptr<Knowledge>& knowledge) {
  c10::ThreadLocalDebugInfo::_push(c10::DebugInfoKind::TEST_INFO, knowledge);
}

inline Stamp issue_collective() {
  static int threads = 0;
  Lock lock;
  auto& own = this_thread();
  if (own.thread < 0) own.thread = threads++;
  const Stamp stamp = own.issued.advance(own.thread);
  any_thread.issued.join(own.issued);
  return stamp;
}

// --- streams ----------------------------------------------------------------------------------

struct Stream {
  int number;  // its place in clocks
  string name;
  Clock clock;
};

inline thread_local c10::DeviceIndex current_device = 0;  // As in CUDA, threads start on device 0.
inline thread_local std::array<c10::StreamId, MAX_DEVICES> current_stream_ids{};
inline auto& streams = *new std::map<std::pair<int, c10::StreamId>, Stream>;

inline Stream& stream_of(int device, c10::StreamId id) {
  Lock lock;
  auto found = streams.find({device, id});
  if (found != streams.end()) return found->second;
  const string name = "stream " + std::to_string(device) + "." + std::to_string(id);
  const int number = streams.size();
  return streams[{device, id}] = Stream{number, name, {}};
}

inline Stream& stream_of(const c10::Stream& s) { return stream_of(s.device_index(), s.id()); }
inline Stream& current_stream(int device) { return stream_of(device, current_stream_ids[device]); }

// Returns what precedes the next operation that this thread puts into a stream.
inline Clock clock_of(Stream& stream) {
  Lock lock;
  stream.clock.join(this_thread().completed);
  return stream.clock;
}

// --- asynchronous copies between a device and pinned memory -------------------------------------

struct Transfer {
  Stamp stamp;
  Tensor pinned;
  Tensor values;  // what the device has read, or will deliver
  bool to_host;
  string place;
};

// Behind pointers, so that no tensor is copied or destroyed under the lock.
using Transfers = std::vector<std::shared_ptr<Transfer>>;
inline Transfers& transfers = *new Transfers;

template <typename Predicate>
Transfers take_transfers(Predicate is_due) {
  Transfers due;
  Lock lock;
  for (auto& transfer : transfers)
    if (is_due(*transfer)) due.push_back(std::move(transfer));
  std::erase(transfers, nullptr);
  return due;
}

inline bool same_bytes(const Tensor& a, const Tensor& b) {
  const Tensor x = a.contiguous(), y = b.contiguous();
  return !memcmp(x.const_data_ptr(), y.const_data_ptr(), x.nbytes());
}

inline void complete(const Transfers& due) {
  for (auto& transfer : due) {
    if (transfer->to_host)
      transfer->pinned.copy_(transfer->values);
    else if (!same_bytes(transfer->pinned, transfer->values))
      note("race", "the host WROTE pinned memory during its copy at " + transfer->place);
  }
}

inline void host_learns(const Clock& clock) {
  {
    Lock lock;
    this_thread().completed.join(clock);
    any_thread.completed.join(clock);
  }
  // One thread at a time, so that none returns while another still delivers what it waited for.
  // The tensors are aliases that Python has never seen, so copying them does not need the GIL.
  static auto& delivering = *new std::mutex;
  Transfers due;
  std::lock_guard guard(delivering);
  due = take_transfers([&](const Transfer& transfer) { return clock.covers(transfer.stamp); });
  complete(due);
}

inline void host_waits(const Clock& clock, const string& why, const string& place) {
  note("sync", why + " " + place);
  host_learns(clock);
}

}  // namespace sim
