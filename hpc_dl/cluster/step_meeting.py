"""Tell the ranks of a Slurm step which node runs rank 0, if Slurm does not.

All ranks know the step's first listed node, whichever ranks it has. Its first rank listens there,
learns the answer from rank 0, and passes it on. Each rank sends one short message and gets one
name, and nobody queries slurmctld.

The connections are authenticated with the key that a launcher has drawn, if there is one. A key
file is not required, because a DDP script needs none and its nodes may not share a home. A wrong
answer can only name another node of the step, and so make the start fail.
"""

import functools
import socket
import threading
import time
from collections.abc import Iterator, Mapping

from hpc_dl.cluster.framework_variables import StepMeeting, find_meeting, framework_variables
from hpc_dl.cluster.launcher_env import RankPlacement, start_timeout
from hpc_dl.cluster.signing import drawn_key
from hpc_dl.core.connection import AuthenticatedListener, connect, recv_json, send_json
from hpc_dl.core.text import list_ranks
from hpc_dl.errors import LaunchError

#: The first and the longest pause between two attempts, in seconds.
_FIRST_PAUSE = 0.02
_LONGEST_PAUSE = 2.0
#: An error names at most this many ranks.
_NAMED = 16


def variables_after_meeting(place: RankPlacement, environ: Mapping[str, str]) -> dict[str, str]:
    """Return `framework_variables`, after a meeting if they need one. Collective."""
    meeting = find_meeting(place, environ)
    return framework_variables(place, environ, meet(meeting) if meeting else "")


@functools.cache
def meet(meeting: StepMeeting) -> str:
    """Return the name of rank 0's node. All ranks call this, but only the host waits for all.

    Raises:
        LaunchError: The meeting point has no address, or ranks have not arrived in time.
    """
    secret = drawn_key(meeting.size).hex() + meeting.start
    is_host = meeting.own_node == meeting.nodes[0] and meeting.local_rank == 0
    deadline = time.monotonic() + start_timeout()
    problem = "rank 0 has not arrived"
    for _ in _attempts(deadline):
        try:
            # The host looks its address up too, so that it does not wait for ranks that cannot.
            address = socket.gethostbyname(meeting.address)
            if is_host:
                return _host(meeting, secret, deadline)
            if node := _ask(meeting, address, secret, deadline):
                return node
            problem = "rank 0 has not arrived"
        except OSError as error:
            problem = str(error)
            if isinstance(error, socket.gaierror) and error.errno != socket.EAI_AGAIN:
                break
    raise _failure(meeting, problem)


def _attempts(deadline: float) -> Iterator[None]:
    """Yield until the deadline, with growing pauses."""
    pause = _FIRST_PAUSE
    while time.monotonic() < deadline:
        yield
        time.sleep(pause)
        pause = min(1.5 * pause, _LONGEST_PAUSE)


def _ask(meeting: StepMeeting, address: str, secret: str, deadline: float) -> str:
    """Return the host's answer, which is empty as long as it does not know rank 0's node."""
    with connect(address, meeting.port, secret.encode(), meeting.nodes[0]) as link:
        link.settimeout(max(1.0, deadline - time.monotonic()))
        send_json(link, [meeting.rank, meeting.own_node])
        node = recv_json(link)
    return str(node) if node in meeting.nodes else ""


def _host(meeting: StepMeeting, secret: str, deadline: float) -> str:
    """Answer every other rank once, and return rank 0's node."""
    answer = meeting.own_node if meeting.rank == 0 else ""
    waiting = set(range(meeting.size)) - {meeting.rank}
    is_complete = threading.Event()
    lock = threading.Lock()

    def serve(link: socket.socket) -> None:
        nonlocal answer
        rank, node = recv_json(link)
        with lock:
            if rank == 0 and not answer and node in meeting.nodes:
                answer = node
            # A rank that asks again runs the step's next program, which has its own meeting.
            send_json(link, answer if rank in waiting else "")
            if answer:
                waiting.discard(rank)
            if not waiting:
                is_complete.set()

    listener = AuthenticatedListener("", secret, serve, node=meeting.nodes[0], port=meeting.port)
    is_complete.wait(deadline - time.monotonic())
    listener.close()
    with lock:
        late = sorted(waiting) if answer else [0]
    if late:
        raise _failure(meeting, f"{list_ranks(late, _NAMED)} did not arrive")
    return answer


def _failure(meeting: StepMeeting, problem: str) -> LaunchError:
    return LaunchError(
        f"the ranks cannot meet at {meeting.address}:{meeting.port} to learn which node runs rank "
        f"0 ({problem}). Set HPC_DL_START_TIMEOUT to wait longer, or set MASTER_ADDR to the "
        "address of that node"
    )
