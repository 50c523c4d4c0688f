"""Run ``torchrun`` or ``hpc-dl launch`` many times, each in a fork of this process.

Importing torch would otherwise take most of each run. A request is a line of JSON on stdin, and
the answer is the exit code of the rank that failed first, or 128 plus its signal.
"""

import json
import logging
import os
import signal
import sys
import threading
import traceback

if sys.argv[1] == "torchrun":
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
    from torch.distributed.run import main as torchrun

    logging.disable()  # Only the ranks' output is compared.

    def launch(ranks: int, words: list[str]) -> int:
        try:
            torchrun(["--standalone", f"--nproc-per-node={ranks}", *words])
        except ChildFailedError as error:  # The command would exit with 1 for any failure.
            code = error.get_first_failure()[1].exitcode
            return code if code > 0 else 128 - code
        return 0

else:
    import hpc_dl.cli.launch

    def launch(ranks: int, words: list[str]) -> int:
        try:
            hpc_dl.cli.main(["launch", "-n", str(ranks), *words], prog_name="hpc-dl")
        except SystemExit as stop:
            return int(stop.code or 0)
        return 0


def run(folder: str, output: str, ranks: int, words: list[str], timeout: float) -> int:
    os.chdir(folder)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for descriptor, name in ((1, "out"), (2, "err")):
        os.dup2(os.open(f"{output}/{name}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), descriptor)
    threading.Timer(timeout, os.kill, (os.getpid(), signal.SIGTERM)).start()
    return launch(ranks, words)


for line in sys.stdin:
    if not (child := os.fork()):
        try:
            os._exit(run(**json.loads(line)))
        except BaseException:
            traceback.print_exc()
            os._exit(250)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
