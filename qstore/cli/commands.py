"""The program with all commands. `group.SECTIONS` has their order in `qstore --help`."""

from qstore.cli import (
    call_actions,
    calls,
    check,
    dead_letters,
    demo,
    doctor,
    explain,
    history,
    keys,
    messages,
    migrate,
    operators,
    pauses,
    peek,
    schedules,
    signals,
    stats,
    transfer,
    views,
    web,
    work,
    workers,
)
from qstore.cli.group import create_app

_READING = (stats, peek, explain, doctor, calls, check, history, workers, web, views)
_CHANGING = (messages, call_actions, signals, dead_letters, pauses, operators, keys)

app = create_app(*_READING, *_CHANGING, work, schedules, transfer, migrate, demo)
