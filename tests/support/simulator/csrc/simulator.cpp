// The extension module `simulator._C`: registers the device with torch on the PrivateUse1 key.
#include <pthread.h>

#include "autocast.h"
#include "backend.h"

namespace sim {

template <c10::BoxedKernel::BoxedKernelFunction* kernel>
torch::CppFunction boxed() {
  return torch::CppFunction::makeFromBoxedFunction<kernel>();
}

C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(boxed<&fallback>()); }
TORCH_LIBRARY_IMPL(_, SparsePrivateUse1, m) { m.fallback(boxed<&sparse_fallback>()); }
TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, m) { m.fallback(torch::CppFunction::makeFallthrough()); }
TORCH_LIBRARY_IMPL(aten, AutocastPrivateUse1, m) { register_autocast(m); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", sim::empty);
  m.impl("empty_strided", sim::empty_strided);
  m.impl("resize_", sim::resize_);
  m.impl("set_.source_Storage_storage_offset", sim::set_storage);
  m.impl("copy_", sim::copy_);
  m.impl("record_stream", sim::record_stream);
  // Their composite kernels raise, warn, or round differently from the CPU's.
  for (auto name : {"native_layer_norm", "native_group_norm", "mse_loss"})
    m.impl(name, boxed<&fallback>());
  for (auto name : {"mm", "addmm", "bmm", "baddbmm", "convolution", "convolution_backward"})
    m.impl(name, boxed<&product_kernel>());
  for (const auto& op : c10::Dispatcher::singleton().getAllOpNames())
    if (op.name.starts_with("aten::_foreach_"))
      m.impl(c10::toString(op).c_str(), boxed<&foreach_kernel>());
}

// Their composite kernels are meant for dense tensors.
TORCH_LIBRARY_IMPL(aten, SparsePrivateUse1, m) {
  for (const auto& name : c10::Dispatcher::singleton().getAllOpNames()) {
    const auto op = c10::Dispatcher::singleton().findOp(name);
    if (name.name.starts_with("aten::") && op->hasKernelForDispatchKey(c10::DispatchKey::SparseCPU))
      m.impl(c10::toString(name).c_str(), boxed<&sparse_fallback>());
  }
}

// Accounts for a kernel of simccl in the current stream, which takes so long on a slow link.
void launch_collective(
    int device, const Tensors& reads, const Tensors& writes, const string& what, double milliseconds) {
  std::vector<Operand> operands;
  for (auto& x : reads) operands.push_back({x, false});
  for (auto& x : writes) operands.push_back({x, true});
  Lock lock;
  launch(device, operands, what);
  current_stream(device).clock.delay += milliseconds;
}

}  // namespace sim

namespace c10d {
C10_REGISTER_TYPED_CLASS(TimerRegistry, sim::SIM, sim::Timer)
}

PYBIND11_MODULE(_C, m) {
  using namespace sim;
  c10::SetAllocator(SIM, &device_allocator);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  // Data loaders fork while other threads may hold the lock.
  pthread_atfork(
      [] { mutex.lock(); }, [] { mutex.unlock(); }, [] { new (&mutex) std::recursive_mutex; });

  m.attr("MAX_DEVICES") = MAX_DEVICES;
  m.def("note", &note);
  m.def("where", &where);
  m.def("take_log", &take_log);
  m.def("set_device_count", [](int count) { device_count = count; });
  m.def("create_context", &create_context);
  m.def("contexts", [] { return Lock(), contexts; });
  m.def("default_generator", [](int device) { return default_generator(device); });
  m.def("host_alias", &host_alias);
  m.def("launch_collective", &launch_collective);

  py::class_<Stamp>(m, "Stamp");
  m.def("issue_collective", &issue_collective);
  m.def("follows", [](Stamp stamp) { return Lock(), this_thread().issued.covers(stamp); });
  py::class_<Knowledge, std::shared_ptr<Knowledge>>(m, "Knowledge")
      .def(py::init<>())
      .def("enter_thread", &enter_thread)
      .def("publish", [](Knowledge& self) { self.join(this_thread()); })
      .def("learn", [](const Knowledge& self) { this_thread().join(self); });

  m.def("make_work", [](py::object work, Tensors outputs, c10::Device device) {
    return Backend::Result(c10::make_intrusive<Work>(std::move(work), std::move(outputs), device));
  });
  py::class_<Backend, c10d::Backend, c10::intrusive_ptr<Backend>>(m, "Backend")
      .def(py::init([](int rank, int size, py::object group) {
        return c10::make_intrusive<Backend>(rank, size, std::move(group));
      }));
}
