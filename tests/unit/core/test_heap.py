"""When hpc_dl changes the settings of malloc, and when it leaves them alone."""

import os
import resource
from unittest.mock import Mock

import pytest

from hpc_dl.core import heap


@pytest.fixture
def mallopt(monkeypatch: pytest.MonkeyPatch) -> Mock:
    libc = Mock()
    monkeypatch.setattr(heap, "_kept_bytes", 0)
    monkeypatch.setattr(heap, "ctypes", Mock(CDLL=lambda _: libc))
    monkeypatch.setattr(heap.platform, "libc_ver", lambda: ("glibc", "2.36"))
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    for name in os.environ:
        if name.startswith(("MALLOC_", "GLIBC_")):
            monkeypatch.delenv(name)
    return libc.mallopt


def test_the_largest_request_wins_and_no_pad_keeps_the_heaps_of_threads(mallopt: Mock) -> None:
    for megabytes in (100, 50, 200, 5000, 6000):
        heap.keep_free_heap(megabytes << 20)
    calls = [call.args for call in mallopt.call_args_list if call.args[0] != heap._M_MMAP_THRESHOLD]
    assert calls == [(heap._M_TRIM_THRESHOLD, x) for x in (264 << 20, 464 << 20, 2**31 - 1)]


@pytest.mark.parametrize(
    ("name", "value", "yields"),
    [
        ("MALLOC_TRIM_THRESHOLD_", "0", True),
        ("MALLOC_TOP_PAD_", "0", True),
        ("MALLOC_MMAP_THRESHOLD_", "65536", True),
        ("MALLOC_MMAP_MAX_", "0", True),
        ("GLIBC_TUNABLES", "glibc.cpu.hwcaps=-AVX2:glibc.malloc.top_pad=0", True),
        ("GLIBC_TUNABLES", "glibc.cpu.hwcaps=-AVX2", False),
        ("MALLOC_ARENA_MAX", "2", False),
    ],
)
def test_the_users_own_settings_stay(mallopt: Mock, monkeypatch, name, value, yields) -> None:
    monkeypatch.setenv(name, value)
    heap.keep_free_heap(100 << 20)
    assert mallopt.called != yields


@pytest.mark.parametrize("limit", [resource.RLIMIT_AS, resource.RLIMIT_DATA])
def test_no_address_space_is_reserved_under_a_limit(mallopt: Mock, monkeypatch, limit) -> None:
    unlimited = resource.getrlimit(limit)
    monkeypatch.setattr(
        resource, "getrlimit", lambda x: (1 << 34,) * 2 if x == limit else unlimited
    )
    heap.keep_free_heap(100 << 20)
    assert not mallopt.called


def test_another_c_library_is_left_alone(mallopt: Mock, monkeypatch) -> None:
    monkeypatch.setattr(heap.platform, "libc_ver", lambda: ("", ""))
    heap.keep_free_heap(100 << 20)
    assert not mallopt.called
