"""The stages of one run of a handler, in their order: check, admit, surround, run, commit."""

from contextlib import AbstractContextManager
from functools import partial

from qstore.worker.delivery import HANDLED, Delivery
from qstore.worker.handler import session_of_attempt
from qstore.worker.job import NOTHING
from qstore.worker.outcomes import Interrupted
from qstore.worker.runtime import Runtime, entered
from qstore.worker.sessions.attempt import AttemptSession, Sessions
from qstore.worker.settings import Settings
from qstore.worker.store.acks import Acks
from qstore.worker.store.gaps import Gaps
from qstore.worker.store.leases import Leases


class Stages:
    """Runs jobs, which skip the stages that they do not need. `MessageProcessor` turns an exception into an outcome."""

    def __init__(
        self, settings: Settings, runtime: Runtime, leases: Leases, acks: Acks, sessions: Sessions | None, gaps: Gaps
    ) -> None:
        self._around = settings.around
        self._runtime = runtime
        self._leases = leases
        self._acks = acks
        self._sessions = sessions
        self._gaps = gaps
        self._admitted: set[Delivery] = set()
        """The deliveries from the start of their job's `admit` to the end of its `release`."""
        self._releasing: set[Delivery] = set()
        """The deliveries whose job is in `release`."""

    @property
    def awaiting_release(self) -> list[Delivery]:
        """The deliveries whose `release` is running or still to come. It can make other messages due.

        A message can be acked before that. An abandoned handler may hang, so it counts only once its `release` runs.
        """
        admitted = list(self._admitted)
        return [delivery for delivery in admitted if delivery in self._releasing or not delivery.is_abandoned]

    def run(self, delivery: Delivery) -> None:
        """Run the handler once. After its success, the ack is committed, or waits for a batch."""
        job = delivery.job
        if self._sessions is None:
            session = None
            session_of_attempt.set(None)
        else:
            session = AttemptSession(self._sessions, delivery)
            session_of_attempt.set(session.get)  # the first use creates the session
        try:
            run = job.check(delivery)  # the deadline, the dependencies and the arguments
            try:
                if job.needs_admission:  # limits, the unique key, and what earlier runs have left
                    self._admitted.add(delivery)
                    job.admit(run, partial(self._leases.write_with_lease, delivery))
                with run:
                    if job.has_middleware or self._around is not None:
                        with job.middleware(), self._enter_around(delivery) as context:
                            self._run_and_commit(delivery, session, context)
                    else:
                        self._run_and_commit(delivery, session, None)
            except (Exception, Interrupted, BaseExceptionGroup) as error:
                job.abort(error)
                raise
            finally:
                if job.needs_admission:
                    self._release(delivery)
        finally:
            if session is not None:
                session.end()
        if session is None:  # only now: a failure of `around` counts, because nothing was committed
            self._acks.add_if_needed(delivery)

    def _release(self, delivery: Delivery) -> None:
        self._releasing.add(delivery)
        try:
            with self._gaps.counting():
                delivery.job.release()
        finally:
            self._admitted.discard(delivery)
            self._releasing.discard(delivery)

    def _run_and_commit(self, delivery: Delivery, session: AttemptSession | None, context: object) -> None:
        """Call the handler, and commit its session, if it has one. `context`: the value of `around`.

        A pause, as in `steps.sleep`, becomes a Reject if it would lose uncommitted changes in a scoped session.
        """
        if session is None:
            self._runtime.run_handler(delivery.job.call, None, context)
            return
        try:
            session.begin()
            self._runtime.run_handler(delivery.job.call, session.for_handler, context)
            session.commit()  # with the ack, if the handler has used its session
            self._acks.add_if_needed(delivery)
        except Interrupted as interruption:
            if interruption.is_pause:
                session.refuse_lost_changes()
            raise
        except BaseException as error:
            if delivery.state not in HANDLED:
                session.fail(error)
            raise
        finally:
            session.close()

    def _enter_around(self, delivery: Delivery) -> AbstractContextManager[object]:
        if self._around is None:
            return NOTHING
        return entered("around", self._around(delivery.message.received), is_async=self._runtime.is_async)
