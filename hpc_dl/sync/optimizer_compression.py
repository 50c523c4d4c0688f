"""The compression of one optimizer's gradients, kept the same on all ranks."""

from collections.abc import Callable, Collection

from hpc_dl.compress import Policy
from hpc_dl.errors import OptionError
from hpc_dl.sync import Reducer, Saved
from hpc_dl.sync.auto.selector import CHOICE_KEY, CompressionSelector
from hpc_dl.sync.residuals import ParameterStates, find_size_mismatch
from hpc_dl.world.calls import CallSignature, allgather_text
from hpc_dl.world.group import Group


class Compression(ParameterStates):
    """The states of all parameters, which ranks compare before each bucket.

    ``selector`` has the policy in force; with ``compression="auto"`` it chooses one.
    """

    def __init__(self, group: Group, policy: Policy):
        """Begin without reducers; all ranks call this alike."""
        super().__init__(group, CompressionSelector(group, policy))
        self._error = ""
        """Why the state that was loaded is wrong."""
        self._compared = False
        self.rates = ""
        """The learning rates of this step, where they must be the same on all ranks."""

    def add_reducer(self, name: str, reducer: Reducer) -> None:
        """Register a new reducer; all ranks call this alike.

        Raises:
            OptionError: on all ranks, if any has loaded the state of another model.
        """
        self.check_loaded(reducer)
        super().add_reducer(name, reducer)

    def final_cast(self, names: Collection[str]) -> str | None:
        """Return the name of the cast that is all that happens to these gradients from now on.

        None if they are, or may again be, compressed, or if any rank has a residual of them. A
        state that only this rank has loaded makes no difference.
        """
        undecided = self.selector.deciding or self._pending.intersection(names)
        return None if undecided or not self._dense.issuperset(names) else self.policy.cast

    # --- agreement ------------------------------------------------------------------

    def agree(self, call: CallSignature) -> None:
        """Check that all ranks are about to reduce the same bucket, with states that match.

        Args:
            call: has the name of the reducer.

        Raises:
            MismatchError: on all ranks, if they differ.
            OptionError: on all ranks, if they have loaded the state of another model.
        """
        self._group.agree(call._replace(state=self._position(call.name), rates=self.rates))
        if self._error:
            raise OptionError(self._error)

    def _position(self, name: str) -> str:
        """Describe what must be the same on all ranks before a reducer reduces."""
        compression = self._reducers[name].compression
        parts = [] if compression is None else [compression.position()]
        if self._pending:
            parts.append(f"{len(self._pending)} parameters with residuals to flush")
        if self._error:
            parts.append(self._error)
        return "; ".join(parts)

    def check_loaded(self, reducer: Reducer | None = None) -> None:
        """Fail on all ranks if any has loaded a wrong state; all ranks call this alike.

        Args:
            reducer: also check that the state fits it.

        Raises:
            OptionError: names the rank and the fault.
        """
        error = self._error
        if reducer is not None and not error:
            error = find_size_mismatch(self._unattached, reducer)
        for rank, text in enumerate(allgather_text(self._group.comm, error)):
            if text:
                raise OptionError(f"rank {rank}: {text}")
        self._compared = True

    def reject_state(self, reason: str) -> None:
        """Let the next step fail on all ranks, as this one has loaded a wrong state.

        Raises:
            OptionError: at once over Horovod after the first step, as it compares no calls.
        """
        if self._group.comm.negotiates and self._compared:
            raise OptionError(reason)
        self._error = reason

    # --- saving and loading ---------------------------------------------------------

    def state_dict(self, moving: bool = False) -> Saved:
        """Return the state on this rank, by parameter, and the choice of ``auto``.

        Args:
            moving: it will be loaded into other buckets.
        """
        return super().state_dict(moving) | self.selector.state_dict()

    def snapshot(self) -> Callable[[], Saved]:
        """Copy the state on its device; return a function that gives the ``state_dict`` of now."""
        read, choice = super().snapshot(), self.selector.state_dict()
        return lambda: read() | choice

    def load_state_dict(self, saved: Saved) -> None:
        """Replace the state by what ``state_dict`` returned, before the first step or later.

        All ranks load states of the same step, or none; where they differ, the next step is a
        ``MismatchError`` on all. A state of parameters of other sizes is rejected.
        """
        self._error = ""
        for reducer in self._reducers.values():
            if mismatch := find_size_mismatch(saved, reducer):
                self.reject_state(mismatch)
                return
        self.selector.load_state_dict(saved)
        super().load_state_dict(saved)

    def continue_from(self, other: "Compression", names: Collection[str]) -> None:
        """Take the state, traffic and loss of another one, whose buckets were others.

        Args:
            names: of the parameters that there are now.
        """
        saved = other.state_dict(moving=True)
        self.load_state_dict({k: v for k, v in saved.items() if k in names or k == CHOICE_KEY})
        self._detached_traffic, self._loss = other.traffic(), other._loss
        self._error = other._error
