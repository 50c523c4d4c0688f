// A c10d backend that forwards every call to simccl.py. Torch only accepts backends written in C++
// beside others in one process group, and only with those does it coalesce calls.
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/csrc/utils/pybind.h>

#include "tensors.h"

namespace sim {

namespace py = pybind11;
using Tensors = std::vector<Tensor>;

// A Python object that may be called and released without the GIL.
class PythonObject {
 public:
  explicit PythonObject(py::object object) : object_(object.release()) {}
  PythonObject(const PythonObject&) = delete;
  ~PythonObject() {
    if (!python_is_running()) return;
    py::gil_scoped_acquire gil;
    object_.dec_ref();
  }

  template <typename Result = void, typename... Arguments>
  Result call(const char* method, const Arguments&... arguments) const {
    py::gil_scoped_acquire gil;
    return object_.attr(method)(arguments...).template cast<Result>();
  }

 private:
  py::handle object_;
};

class Work final : public c10d::Work {
 public:
  // The future records its event in the current stream.
  Work(py::object work, Tensors outputs, c10::Device device)
      : work_(std::move(work)),
        outputs_(std::move(outputs)),
        future_(c10::make_intrusive<c10::ivalue::Future>(
            c10::ListType::create(c10::TensorType::get()), std::vector<c10::Device>{device})) {
    future_->markCompleted(c10::IValue(outputs_));
  }

  bool wait(std::chrono::milliseconds timeout) override {
    work_.call("wait", /*blocking=*/timeout != kNoTimeout);
    return true;
  }
  void synchronize() override { wait(kNoTimeout); }
  bool isCompleted() override { return work_.call<bool>("is_completed"); }
  Tensors result() override { return outputs_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    work_.call("receive");
    return future_;
  }

 private:
  PythonObject work_;
  Tensors outputs_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
};

class Backend final : public c10d::Backend {
 public:
  using Result = c10::intrusive_ptr<c10d::Work>;
  using Sizes = std::vector<int64_t>;
  using Lists = std::vector<Tensors>;

  Backend(int rank, int size, py::object group) : c10d::Backend(rank, size), group_(std::move(group)) {}

  const string getBackendName() const override { return "simccl"; }
  void setSequenceNumberForGroup() override {}
  uint64_t getSequenceNumberForGroup() override { return group_.call<uint64_t>("sequence_number"); }
  void setTimeout(std::chrono::milliseconds timeout) override {
    group_.call("set_timeout", timeout.count() / 1e3);
  }
  void abort() override { group_.call("abort"); }
  void shutdown() override { group_.call("shutdown"); }

  bool supportsCoalescing() const override { return true; }
  void startCoalescing() override { group_.call("start_coalescing"); }
  Result endCoalescing() override { return call("end_coalescing"); }
  Result send(Tensors& x, int peer, int /*tag*/) override { return call("send", x.at(0), peer); }
  Result recv(Tensors& x, int peer, int /*tag*/) override { return call("recv", x.at(0), peer); }
  Result barrier(const c10d::BarrierOptions& o) override { return call("barrier", o.device_ids); }

  Result broadcast(Tensors& x, const c10d::BroadcastOptions& o) override {
    return call("broadcast", x, o.rootRank, o.asyncOp);
  }
  Result allreduce(Tensors& x, const c10d::AllreduceOptions& o) override {
    TORCH_CHECK(x.size() == 1, "Expecting one tensor only but got multiple");
    return call("allreduce", x, reduction(o.reduceOp), o.asyncOp);
  }
  Result allreduce_coalesced(Tensors& x, const c10d::AllreduceCoalescedOptions& o) override {
    return call("allreduce", x, reduction(o.reduceOp), o.asyncOp);
  }
  Result reduce(Tensors& x, const c10d::ReduceOptions& o) override {
    return call("reduce", x, reduction(o.reduceOp), o.rootRank, o.asyncOp);
  }
  Result allgather(Lists& out, Tensors& x, const c10d::AllgatherOptions& o) override {
    return call("allgather", out.at(0), x.at(0), o.asyncOp);
  }
  Result _allgather_base(Tensor& out, Tensor& x, const c10d::AllgatherOptions& o) override {
    return call("allgather_into", Tensors{out}, Tensors{x}, o.asyncOp);
  }
  Result allgather_into_tensor_coalesced(
      Tensors& out, Tensors& x, const c10d::AllgatherOptions& o) override {
    return call("allgather_into", out, x, o.asyncOp);
  }
  Result gather(Lists& out, Tensors& x, const c10d::GatherOptions& o) override {
    return call("gather", out.empty() ? Tensors{} : out[0], x.at(0), o.rootRank, o.asyncOp);
  }
  Result scatter(Tensors& out, Lists& x, const c10d::ScatterOptions& o) override {
    return call("scatter", out.at(0), x.empty() ? Tensors{} : x[0], o.rootRank, o.asyncOp);
  }
  Result reduce_scatter(Tensors& out, Lists& x, const c10d::ReduceScatterOptions& o) override {
    return call("reduce_scatter", out.at(0), x.at(0), reduction(o.reduceOp), o.asyncOp);
  }
  Result _reduce_scatter_base(Tensor& out, Tensor& x, const c10d::ReduceScatterOptions& o) override {
    return call("reduce_scatter_into", Tensors{out}, Tensors{x}, reduction(o.reduceOp), o.asyncOp);
  }
  Result reduce_scatter_tensor_coalesced(
      Tensors& out, Tensors& x, const c10d::ReduceScatterOptions& o) override {
    return call("reduce_scatter_into", out, x, reduction(o.reduceOp), o.asyncOp);
  }
  Result alltoall(Tensors& out, Tensors& x, const c10d::AllToAllOptions& o) override {
    return call("alltoall", out, x, o.asyncOp);
  }
  Result alltoall_base(
      Tensor& out, Tensor& x, Sizes& out_rows, Sizes& rows, const c10d::AllToAllOptions& o) override {
    return call("alltoall_into", out, x, out_rows, rows, o.asyncOp);
  }

 private:
  template <typename... Arguments>
  Result call(const char* method, const Arguments&... arguments) const {
    return group_.call<std::optional<Result>>(method, arguments...).value_or(Result());
  }

  // Returns the name of the operation, and the factor of PREMUL_SUM.
  static std::pair<string, double> reduction(const c10d::ReduceOp& op) {
    static const char* names[] = {"sum", "avg", "product", "min", "max", "band", "bor", "bxor", "sum"};
    const auto* premul = static_cast<c10d::PreMulSumSupplement*>(op.supplement_.get());
    if (!premul) return {names[op.op_], 1.0};
    const Tensor& factor = premul->tensor_factor;
    return {"sum", factor.defined() ? host_alias(factor).item<double>() : premul->double_factor};
  }

  PythonObject group_;
};

// Without a timer for its device type, DistributedDataParallel warns.
struct Timer final : c10d::Timer {
  explicit Timer(c10::Device) {}
  std::optional<int64_t> measureDifference(Event, Event) override { return std::nullopt; }
};

}  // namespace sim
