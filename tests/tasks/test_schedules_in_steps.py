"""The methods for schedules can be the functions of steps."""

from sqlalchemy import MetaData
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps


def test_a_step_returns_schedules_without_an_annotation_also_in_a_replay(empty_engine):
    tasks, seen = qstore.Tasks(metadata := MetaData()), list[object]()
    metadata.create_all(empty_engine)

    @tasks.task
    def report(user: int) -> None:
        pass

    @tasks.task(atomic=False, retry_delay=0)
    def subscribe(session: Session) -> None:
        seen.append(steps.run("make", lambda: report.schedule(session, "7", cron="@yearly", arguments={"user": 7})))
        seen.append(steps.run("get", report.get_schedule, session, "7"))
        seen.extend(steps.run("find", tasks.find_schedules, session))
        if len(seen) == 3:
            raise qstore.Retry(delay=0)

    subscribe.send(empty_engine)
    tasks.worker(sessionmaker(empty_engine)).drain()
    assert seen == [report.get_schedule(empty_engine, "7")] * 6
