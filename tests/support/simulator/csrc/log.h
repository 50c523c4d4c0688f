// The log of events that counts.py reads, and the one lock of the simulator.
#pragma once

#include <Python.h>

#include <map>
#include <mutex>
#include <string>
#include <string_view>
#include <tuple>
#include <utility>

namespace sim {

using std::string;

// Global state is allocated and never freed: tensors may outlive static destructors.
inline std::recursive_mutex& mutex = *new std::recursive_mutex;

// Python threads take this lock while they hold the GIL, so never take the GIL under it. Copying or
// destroying a tensor can take the GIL.
struct Lock : std::lock_guard<std::recursive_mutex> {
  Lock() : lock_guard(mutex) {}
};

// (kind, place) -> (count, bytes)
using Log = std::map<std::pair<string, string>, std::pair<int64_t, int64_t>>;
inline Log& events = *new Log;

inline void note(const string& kind, const string& place, int64_t bytes = 0) {
  Lock lock;
  auto& [count, total] = events[{kind, place}];
  count += 1;
  total += bytes;
}

inline Log take_log() {
  Lock lock;
  return std::exchange(events, {});
}

inline bool python_is_running() {
#if PY_VERSION_HEX >= 0x030D0000
  return Py_IsInitialized() && !Py_IsFinalizing();
#else
  return Py_IsInitialized() && !_Py_IsFinalizing();
#endif
}

inline bool is_own_code(std::string_view file) {
  return !file.starts_with("<frozen") && file.find("/lib/python3") == file.npos &&
      file.find("/simulator/") == file.npos;
}

// Returns the two innermost lines of Python outside the libraries and the simulator. Takes the GIL.
inline string where() {
  if (!python_is_running()) return "exit";
  const auto gil = PyGILState_Ensure();
  string found;
  int count = 0;
  PyFrameObject* frame = PyThreadState_GetFrame(PyThreadState_Get());
  while (frame && count < 2) {
    PyCodeObject* code = PyFrame_GetCode(frame);
    std::string_view file = PyUnicode_AsUTF8(code->co_filename);
    if (is_own_code(file)) {
      constexpr std::string_view package = "/hpc_dl/";
      const size_t start = file.rfind(package);
      file.remove_prefix(start != file.npos ? start + package.size() : file.rfind('/') + 1);
      if (count++) found += " < ";
      found += string(file) + ":" + std::to_string(PyFrame_GetLineNumber(frame));
    }
    Py_DECREF(code);
    Py_SETREF(frame, PyFrame_GetBack(frame));
  }
  Py_XDECREF(frame);
  PyGILState_Release(gil);
  return count ? found : "torch";
}

}  // namespace sim
