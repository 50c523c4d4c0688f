// What torch asks of a device type: current devices and streams, events, and random generators.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>

#include <chrono>

#include "memory.h"

namespace sim {

inline c10::DeviceIndex device_count = 0;  // set from Python

inline c10::Device with_index(c10::Device device) {
  return device.has_index() ? device : c10::Device(SIM, current_device);
}

// --- streams and events -----------------------------------------------------------------------

struct Event {
  // The device is slow: an event that nobody has waited for completes at this query.
  static constexpr int QUERIES = 4;

  Clock clock;
  double milliseconds = 0;
  int queries = 0;
};

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return SIM; }
  c10::DeviceIndex deviceCount() const noexcept override { return device_count; }
  c10::Device getDevice() const override { return {SIM, current_device}; }

  // Since CUDA 12, switching to a device creates its context; guards switch back without that.
  void setDevice(c10::Device device) const override {
    TORCH_CHECK(device.index() < device_count, "sim error: invalid device ordinal");
    if (with_index(device).index() != current_device) create_context(device.index());
    uncheckedSetDevice(device);
  }
  void uncheckedSetDevice(c10::Device device) const noexcept override {
    current_device = with_index(device).index();
  }
  c10::Device exchangeDevice(c10::Device device) const override {
    const auto previous = getDevice();
    setDevice(device);
    return previous;
  }

  c10::Stream getStream(c10::Device device) const override {
    device = with_index(device);
    return c10::Stream(c10::Stream::UNSAFE, device, current_stream_ids.at(device.index()));
  }
  c10::Stream getDefaultStream(c10::Device device) const override {
    return c10::Stream(c10::Stream::DEFAULT, with_index(device));
  }
  c10::Stream getNewStream(c10::Device device, int /*priority*/) const override {
    static std::array<int, MAX_DEVICES> taken{};
    device = with_index(device);
    Lock lock;
    create_context(device.index());
    return c10::Stream(c10::Stream::UNSAFE, device, 1 + taken.at(device.index())++ % POOL_SIZE);
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override {
    return getNewStream(device, 0);
  }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    const auto previous = getStream(stream.device());
    current_stream_ids[stream.device_index()] = stream.id();
    return previous;
  }
  bool queryStream(const c10::Stream& stream) const override {
    host_learns(clock_of(stream_of(stream)));
    return true;
  }
  void synchronizeStream(const c10::Stream& stream) const override {
    host_waits(clock_of(stream_of(stream)), "stream", where());
  }
  void synchronizeDevice(c10::DeviceIndex device) const override {
    if (device < 0) device = current_device;
    Clock all;
    {
      Lock lock;
      create_context(device);
      for (auto& [key, stream] : streams)
        if (key.first == device) all.join(stream.clock);
    }
    host_waits(all, "device", where());
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    device_allocator.recordStream(data, stream);
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex, c10::EventFlag)
      const override {
    const std::chrono::duration<double, std::milli> now =
        std::chrono::steady_clock::now().time_since_epoch();
    Lock lock;
    create_context(stream.device_index());
    if (!*event) *event = new Event;
    const Clock clock = clock_of(stream_of(stream));
    *static_cast<Event*>(*event) = {clock, now.count() + clock.delay};
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override {
    delete static_cast<Event*>(event);
  }
  void block(void* event, const c10::Stream& stream) const override {
    Lock lock;
    if (event) stream_of(stream).clock.join(static_cast<Event*>(event)->clock);
  }
  bool queryEvent(void* handle) const override {
    if (!handle) return true;
    Clock clock;
    {
      Lock lock;
      auto& event = *static_cast<Event*>(handle);
      if (!any_thread.completed.covers(event.clock) && ++event.queries < Event::QUERIES) return false;
      clock = event.clock;
    }
    host_learns(clock);
    return true;
  }
  void synchronizeEvent(void* event) const override {
    if (event) host_waits(Clock(static_cast<Event*>(event)->clock), "event", where());
  }
  double elapsedTime(void* start, void* end, c10::DeviceIndex) const override {
    return static_cast<Event*>(end)->milliseconds - static_cast<Event*>(start)->milliseconds;
  }
};

// --- random numbers ---------------------------------------------------------------------------

// A CPU generator that claims to be on the device; kernels are handed the one inside.
struct Generator final : c10::GeneratorImpl {
  at::Generator inner;

  Generator(c10::DeviceIndex device, at::Generator cpu = at::detail::createCPUGenerator())
      : GeneratorImpl({SIM, device}, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1)),
        inner(std::move(cpu)) {}

  void set_current_seed(uint64_t seed) override { inner.set_current_seed(seed); }
  uint64_t current_seed() const override { return inner.current_seed(); }
  uint64_t seed() override { return inner.seed(); }
  void set_offset(uint64_t offset) override { inner.set_offset(offset); }
  uint64_t get_offset() const override { return inner.get_offset(); }
  void set_state(const c10::TensorImpl& state) override {
    inner.unsafeGetGeneratorImpl()->set_state(state);
  }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    return inner.unsafeGetGeneratorImpl()->get_state();
  }
  GeneratorImpl* clone_impl() const override { return new Generator(device_.index(), inner.clone()); }
};

inline const at::Generator& default_generator(c10::DeviceIndex device) {
  static auto& generators = *new std::array<at::Generator, MAX_DEVICES>;
  if (device < 0) device = current_device;
  Lock lock;
  if (!generators.at(device).defined()) generators[device] = at::make_generator<Generator>(device);
  return generators[device];
}

// --- hooks ------------------------------------------------------------------------------------

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return device_count > 0; }
  bool hasPrimaryContext(c10::DeviceIndex device) const override {
    Lock lock;
    return contexts.contains(device);
  }
  c10::DeviceIndex deviceCount() const override { return device_count; }
  c10::DeviceIndex getCurrentDevice() const override { return current_device; }
  void setCurrentDevice(c10::DeviceIndex device) const override { exchangeDevice(device); }
  c10::DeviceIndex exchangeDevice(c10::DeviceIndex device) const override {
    return Guard().exchangeDevice({SIM, device}).index();
  }
  c10::DeviceIndex maybeExchangeDevice(c10::DeviceIndex device) const override {
    return std::exchange(current_device, device);
  }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex device) const override {
    return default_generator(device);
  }
  at::Generator getNewGenerator(c10::DeviceIndex device) const override {
    return at::make_generator<Generator>(device);
  }
  bool isPinnedPtr(const void* data) const override { return is_pinned(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t size) const override {
    resize_storage(storage, size);
  }
};

}  // namespace sim
