"""Small scripts that must behave under ``hpc-dl launch`` as they do under ``torchrun``.

They cover what Python defines for start-up and shutdown: the interface options of its command
line, ``__main__``, ``sys``, ``atexit``, ``threading`` and ``multiprocessing``.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Case:
    """A program, and how to start it.

    Args:
        script: The text of ``path``, after `PREAMBLE`.
        code: The exit code under torchrun, which shows that the case tests what it should.
        path: The script's file.
        command: The words after the launcher's options; by default, ``path``.
        files: Other files.
        setup: Python code that runs in the directory beforehand.
        ranks: The number of ranks.
        repeats: Whether the launcher also prints the error that the script has sent elsewhere.
        difference: The start of the row in the docs that lists a known difference.
    """

    script: str
    code: int = 0
    path: str = "train.py"
    command: tuple[str, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    setup: str = ""
    ranks: int = 1
    repeats: bool = False
    difference: str = ""


PREAMBLE = """\
import atexit, os, signal, sys, threading, time
RANK = int(os.environ["RANK"])
def write(name, text=""):
    with open(name, "w") as file:
        file.write(str(text))
def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)
def after_main(function):
    threading.Thread(target=lambda: (threading.main_thread().join(), function())).start()
"""

IDENTITY = """
print(__name__, __file__, __package__, __doc__, __spec__ and __spec__.name)
print(type(__loader__).__name__, type(__builtins__).__name__)
print(globals().get("__cached__"), globals().get("__annotations__"))  # Newer Pythons lack them.
print(sorted(name for name in globals() if name.startswith("__")))
print(sys.argv, sys.path, sys.modules["__main__"].__dict__ is globals())
"""
#: Work that only a complete shutdown finishes.
PENDING = """
log = open(f"metrics{RANK}.csv", "w")
log.write("0,1.0\\n")
atexit.register(write, f"closed{RANK}")
after_main(lambda: (time.sleep(0.1), write(f"model{RANK}", "weights")))
"""
PICKLE = """
import pickle
class Config:
    pass
def save():
    write("saved", pickle.dumps(Config()))
"""
POOL = """
import multiprocessing
def square(x):
    return __name__, x * x
if __name__ == "__main__":
    with multiprocessing.get_context({!r}).Pool(1) as pool:
        print(pool.map(square, [2, 3]))
"""
#: Rank 0 needs longer for its save than mpirun waits, and rank 1 fails as the next line says.
SAVING_PEER = """
def save(*_):
    time.sleep(1.5)
    write("last.bin", "weights")
    sys.exit(0)
if RANK == 0:
    signal.signal(signal.SIGTERM, save)
    write("ready")
    time.sleep(1000)
wait_for("ready")
"""
NO_CORE = "import resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
OWN = "print('the module of the project:', __name__)"
BROKEN = "raise SystemExit('a file in the working directory was imported')"
DDP = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x)
model = torch.nn.parallel.DistributedDataParallel(Net(2, 1))
model(torch.ones(2)).sum().backward()
"""

START = {
    "script": Case(IDENTITY),
    "script in a directory": Case(IDENTITY, path="my src/train.py"),
    "path with dots": Case(IDENTITY, path="src/train.py", command=("./src/../src/train.py",)),
    "symbolic link": Case(
        IDENTITY,
        path="src/train.py",
        command=("link.py",),
        setup="import os; os.symlink('src/train.py', 'link.py')",
    ),
    "no extension": Case(IDENTITY, path="train"),
    "compiled script": Case(
        IDENTITY,
        command=("train.pyc",),
        setup="import py_compile; py_compile.compile('train.py', 'train.pyc')",
    ),
    "directory": Case(IDENTITY, path="app/__main__.py", command=("app", "x")),
    "zip application": Case(
        IDENTITY + "import helper",
        path="app/__main__.py",
        files={"app/helper.py": OWN},
        command=("app.pyz",),
        setup="import zipapp; zipapp.create_archive('app')",
    ),
    "module": Case(IDENTITY, command=("-m", "train", "--lr", "1")),
    "package": Case(
        IDENTITY + "from . import helper",
        path="pkg/__main__.py",
        files={"pkg/__init__.py": "import sys; print(sys.argv)", "pkg/helper.py": OWN},
        command=("-m", "pkg", "x"),
    ),
    "arguments": Case(
        "print(ascii(sys.argv))",
        command=("train.py", "", "a b", "-n", "--help", "-m", ":", "é", "$HOME", "'", "--", "*"),
    ),
    "argparse usage": Case(
        "import argparse; p = argparse.ArgumentParser(); p.add_argument('data'); p.parse_args()", 2
    ),
    "source encoding": Case(
        "",
        setup=r"open('train.py', 'wb').write(b'# coding: latin-1\r\nprint(ascii(\'\xe9\'))')",
    ),
    "no inherited future imports": Case("def f(x: int): pass\nprint(f.__annotations__)"),
    "file after chdir": Case(
        "os.chdir('/'); print(os.path.exists(__file__)); import helper", files={"helper.py": OWN}
    ),
    "source of a function": Case("import inspect; print(inspect.getsource(write))"),
    "interpreter state": Case(
        "import gc, warnings\n"
        "print(sys.flags, sys.warnoptions, warnings.filters, gc.isenabled(), sys.gettrace())\n"
        "print(sys.excepthook is sys.__excepthook__, sys.exit, sys.exc_info(), os.umask(0))\n"
        "print([thread.name for thread in threading.enumerate()], sys.getrecursionlimit())\n"
        "print(signal.pthread_sigmask(signal.SIG_BLOCK, []), os.getpgrp() == os.getpid())\n"
        "for name in 'INT TERM HUP USR1 USR2 ALRM PIPE CHLD'.split():\n"
        "    print(signal.getsignal(getattr(signal, 'SIG' + name)))\n"
        "import logging; print(logging.root.handlers, logging.root.level)"
    ),
    "no children": Case("os.wait()", 1),
    "empty stdin": Case("print(repr(sys.stdin.read()))"),
    "warnings in main": Case("import warnings; warnings.warn('old', DeprecationWarning)"),
    "working directory is not searched": Case(
        "import json; print(json.dumps(1)); import helper",
        1,
        path="src/train.py",
        files=dict.fromkeys(
            ["helper.py", "tokenize.py", "json.py", "socket.py", "types.py", "typing.py"], BROKEN
        ),
    ),
    "own modules with standard names": Case(
        "import tokenize, random, json.own, select\nprint(tokenize.__file__)",
        path="src/train.py",
        files=dict.fromkeys(
            ["src/tokenize.py", "src/random.py", "src/json/__init__.py", "src/json/own.py"], OWN
        ),
    ),
    "own modules and an error": Case(
        "import json, traceback, tokenize; raise ValueError('bad')",
        1,
        files=dict.fromkeys(["json.py", "traceback.py", "tokenize.py", "ast.py"], OWN),
    ),
    "own modules beside a module": Case(
        "import tokenize", command=("-m", "train"), files={"tokenize.py": OWN}
    ),
    "data directory with a standard name": Case(
        "import json; print(json.dumps(1))", files={"json/a.txt": ""}
    ),
}

EXIT = {
    "exit code": Case(PENDING + "sys.exit(3)", 3),
    "exit with None": Case(PENDING + "raise SystemExit"),
    "exit with a message": Case(PENDING + "sys.exit('no data')", 1),
    "exit with a tuple": Case("sys.exit((1, 2))", 1),
    "exit with True": Case("sys.exit(True)", 1),
    "exit with -1": Case("exit(-1)", 255),
    "exit with 256": Case("sys.exit(256)"),
    "immediate exit with 0": Case(PENDING + "print('done', end=''); os._exit(0)"),
    "immediate exit with 7": Case("print('done', end=''); os._exit(7)", 7),
    "exec": Case(
        "if len(sys.argv) == 1: os.execv(sys.executable, [sys.executable, __file__, 'again'])\n"
        "print(sys.argv)"
    ),
    "killed": Case("print('a', end=''); os.kill(os.getpid(), signal.SIGKILL)", 137),
    "exit in a thread": Case("after_main(lambda: sys.exit(4))"),
    "exit in a signal handler": Case(
        PENDING + "signal.signal(signal.SIGTERM, lambda *_: sys.exit(5))\n"
        "signal.raise_signal(signal.SIGTERM)",
        5,
    ),
    "exit handler sets the code": Case("atexit.register(os._exit, 6)", 6),
    "all descriptors closed": Case("os.closerange(3, 1024); print('done')"),
    "stdout closed": Case("print('a'); sys.stdout.close(); 1 / 0", 1),
    "streams replaced": Case(
        "sys.stdout = sys.stderr = open('log', 'w'); print('a'); 1 / 0", 1, repeats=True
    ),
    "message to a replaced stderr": Case(
        "sys.stderr = open('log', 'w'); sys.exit('no data')", 1, repeats=True
    ),
    "stderr redirected": Case(
        "os.dup2(os.open('log', os.O_WRONLY | os.O_CREAT), 2); 1 / 0", 1, repeats=True
    ),
}

ERRORS = {
    "exception": Case(PENDING + "raise KeyError('a typo')", 1),
    "exception in a module": Case(PENDING + "1 / 0", 1, command=("-m", "train")),
    "syntax error": Case("def f(:", 1),
    "suggestion": Case("time.slep(1)", 1),
    "chained exception": Case(
        "try:\n    1 / 0\nexcept Exception as e:\n    e.add_note('n'); raise OSError('x') from e", 1
    ),
    "exception group": Case("raise ExceptionGroup('all', [ValueError(1)])", 1),
    "recursion": Case(PENDING + "sys.tracebacklimit = 0\ndef f(): f()\nf()", 1),
    "unprintable exception": Case(
        "class E(Exception):\n    def __str__(self): raise TypeError\nraise E", 1
    ),
    "undecodable message": Case("raise ValueError(os.fsdecode(b'\\xff'))", 1),
    "exception hook": Case(
        "import traceback\n"
        "def hook(kind, error, trace):\n"
        "    write('crash', traceback.format_tb(trace))\n"
        "    sys.__excepthook__(kind, error, trace)\n"
        "sys.excepthook = hook\n1 / 0",
        1,
        repeats=True,
    ),
    "exception hook that raises": Case("sys.excepthook = lambda *_: [][0]\n1 / 0", 1, repeats=True),
    "last exception": Case("atexit.register(lambda: print(repr(sys.last_value))); 1 / 0", 1),
    "exception in a thread": Case("after_main(lambda: 1 / 0)"),
    "exception in an exit handler": Case(PENDING + "atexit.register(int, 'x')"),
    "locals of the failed function": Case(
        "def train():\n    log = open('log', 'w'); log.write('a'); 1 / 0\ntrain()", 1
    ),
}

SHUTDOWN = {
    "pickle in a thread": Case(PICKLE + "after_main(save)"),
    "pickle in an exit handler": Case(PICKLE + "atexit.register(save); 1 / 0", 1),
    "pickle after a module": Case(
        PICKLE + "after_main(save); atexit.register(lambda: print(sys.argv))",
        command=("-m", "train"),
    ),
    "order": Case(
        "import weakref\n"
        "class Noisy:\n    def __del__(self): print('freed')\n"
        "noisy = Noisy(); weakref.finalize(noisy, print, 'finalizer')\n"
        "atexit.register(print, 'first'); atexit.register(print, 'second')\n"
        "after_main(lambda: print('thread')); sys.exit(2)",
        2,
    ),
    "daemon thread": Case("threading.Thread(target=time.sleep, args=[1000], daemon=True).start()"),
    "executor": Case(
        "from concurrent.futures import ThreadPoolExecutor\npool = ThreadPoolExecutor(1)\n"
        "pool.submit(time.sleep, 0.2); pool.submit(write, 'saved'); 1 / 0",
        1,
    ),
    "buffered log records": Case(
        "import logging.handlers as h, logging\n"
        "logging.root.addHandler(h.MemoryHandler(99, target=logging.FileHandler('log')))\n"
        "logging.warning('a'); 1 / 0",
        1,
    ),
    "temporary directory": Case(
        "import tempfile; d = tempfile.TemporaryDirectory(dir='.'); write(d.name + '/a'); 1 / 0", 1
    ),
    "open archive": Case(
        "import zipfile; z = zipfile.ZipFile('a.zip', 'w'); z.writestr(zipfile.ZipInfo('a'), 'b')\n"
        "sys.exit(1)",
        1,
    ),
    "generator cleanup": Case(
        "def batches():\n    try:\n        yield\n    finally:\n        print('closed')\n"
        "loader = batches(); next(loader); 1 / 0",
        1,
    ),
    "C streams": Case(
        "import ctypes; c = ctypes.CDLL(None); c.fopen.restype = ctypes.c_void_p\n"
        "c.fputs(b'a', ctypes.c_void_p(c.fopen(b'log', b'w'))); 1 / 0",
        1,
    ),
    "child process is joined": Case(
        "import multiprocessing as mp\n"
        "mp.get_context('fork').Process(target=lambda: (time.sleep(0.3), write('saved'))).start()\n"
        "mp.get_context('fork').Process(target=time.sleep, args=[1000], daemon=True).start()\n"
        "1 / 0",
        1,
    ),
    "fork pool": Case(POOL.format("fork")),
    "spawn pool": Case(POOL.format("spawn")),
    "spawn pool in a module": Case(POOL.format("spawn"), command=("-m", "train")),
    "forkserver pool": Case(POOL.format("forkserver")),
    "forked child shuts down": Case(
        "import warnings; warnings.filterwarnings('ignore', '.*is multi-threaded')\n"
        "if not os.fork():\n"
        "    log = open('log', 'w'); log.write('a'); atexit.register(print, 'child'); 1 / 0\n"
        "print(os.wait()[1])"
    ),
    "output of a subprocess": Case("print('a', end=''); os.system('echo b'); print('c')"),
}

PEERS = {
    "peer raises": Case(SAVING_PEER + "raise OSError('corrupt')", 1, ranks=2),
    "peer is killed": Case(SAVING_PEER + "os.kill(os.getpid(), 9)", 137, ranks=2),
    "peer exits": Case(SAVING_PEER + "sys.exit(3)", 3, ranks=2),
    "peer with MPI raises": Case(
        "from mpi4py import MPI\n" + SAVING_PEER + PENDING + "1 / 0", 1, ranks=2
    ),
    "peers outlive a failed rank's save": Case(
        "if RANK == 0:\n    wait_for('asked'); write('answered'); time.sleep(1000)\n"
        "after_main(lambda: (time.sleep(3), write('asked'), wait_for('answered'), write('ok')))\n"
        "1 / 0",
        1,
        ranks=2,
    ),
    "ranks end at different times": Case(
        "if RANK: write('done'); os._exit(0)\nwait_for('done'); time.sleep(3); write('saved')",
        ranks=2,
    ),
    "DDP": Case(DDP + "atexit.register(write, f'closed{RANK}'); dist.barrier()", ranks=2),
    "DDP fails": Case(DDP + "if RANK == 0: time.sleep(1000)\n" + PENDING + "1 / 0", 1, ranks=2),
    "adapter fails": Case(
        "import logging; logging.basicConfig(level='ERROR')\n"
        "import hpc_dl.torch as hvd; hvd.init(); hvd.barrier()\n"
        "sys.excepthook = sys.__excepthook__\n" + SAVING_PEER + PENDING + "1 / 0",
        1,
        ranks=2,
    ),
}

DIFFERENT = {
    "frames": Case("print(sys._getframe().f_back is None)", difference="The call stack"),
    "fork": Case("os.fork() or os._exit(0)", difference="`os.fork()`"),
    "file at exit": Case(
        "atexit.register(lambda: print('__file__' in globals()))", difference="`__file__`"
    ),
    "exception hook that exits": Case(
        "sys.excepthook = lambda *_: sys.exit(0)\n1 / 0", difference="`sys.excepthook`"
    ),
    "interrupt": Case(PENDING + "raise KeyboardInterrupt", 130, difference="`KeyboardInterrupt`"),
    "crash": Case(NO_CORE + "os.abort()", 134, difference="A crash in compiled code"),
}

CASES = START | EXIT | ERRORS | SHUTDOWN | PEERS | DIFFERENT
