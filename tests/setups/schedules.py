"""The part of the tour with schedules that are made at run time."""

from sqlalchemy import select
from sqlalchemy.orm import Session

from tests.setups.application import done


def changing_schedules(app):
    @app.task()
    def digest(session: Session, what: str) -> None:
        app.work(session, what)

    with app.request() as session:
        app.add(session, "user:7")
        made = done(digest.schedule(session, "user:7", cron="@yearly", arguments={"what": "digest"}))
    with app.session() as session:
        done(digest.schedule(session, "user:8", every=60, arguments={"what": "rolled back"}))
        assert done(digest.unschedule(session, "user:7"))
    assert done(app.tasks.find_schedules(app.engine, prefix="user:")) == [made]
    with app.request() as session:
        assert done(digest.pause_schedule(session, "user:7"))
        done(digest.run_schedule(session, "user:7"))
    assert app.drain() == 1
    with app.session() as session:
        join = select(app.tasks.Schedule).join(app.Note, app.tasks.Schedule.key == app.Note.text)
        assert [(each.task, each.is_paused) for each in done(session.scalars(join))] == [("digest", True)]
        assert done(digest.get_schedule(session, "user:7")).next_tick is None
    assert done(digest.resume_schedule(app.engine, "user:7"))
    with app.request() as session:
        assert done(app.tasks.unschedule_all(session, task=digest)) == 1
    app.expect("digest", rows=["user:7"])


def schedules_that_end_themselves(app):
    """Each schedule ticks once, because its call holds back the next tick until it has removed the schedule."""

    def watch(session: Session, name: str) -> None:
        app.begin(session)
        assert done(app.tasks[name].unschedule(session, "parcel"))
        app.work(session, name)

    watchers = [app.task(name=f"watch in {queue}", queue=queue)(watch) for queue in ("default", "orders")]
    for task in watchers:
        with app.request() as session:
            done(task.schedule(session, "parcel", every=1, arguments={"name": task.name}))
    with app.running(queues=["default", "orders"], total_concurrency=1):
        app.wait_until(lambda: not done(app.tasks.find_schedules(app.engine)))
    assert [call.state for task in watchers for call in app.find(task=task)] == ["succeeded"] * 2
    names = [task.name for task in watchers]
    # Above READ COMMITTED, a skipped tick can conflict with the removal, which repeats the task.
    app.expect(rows=names, effects=[each for each in app.effects if each in names])
