"""Sends the signal that a call waits for."""

from qstore.calls.operations import Calls
from qstore.dashboard.actions.form import Form
from qstore.dashboard.actions.results import InvalidValue, Outdated
from qstore.dashboard.pages.signals import digest_of_wait
from qstore.dashboard.source import Reachable, writing_to
from qstore.discovery.location import choose_queue
from qstore.errors import InvalidInput
from qstore.explore import View
from qstore.explore.rows.task_queues import call_stores, task_queues
from qstore.localqueue.repository import LARGEST_PAYLOAD
from qstore.serialization import dump_json
from qstore.serialization.user_input import parse_json


def send_signal(form: Form, view: View, target: Reachable) -> int:
    """Send the signal that a call waits for. The form has the digest of the wait that its page has shown."""
    typed = form.fields.get("value", "").strip()
    if not typed:
        raise InvalidValue("value", "expected JSON, found an empty field. To send no value, type null")
    try:
        value = dump_json("value", parse_json("value", typed), at_most=LARGEST_PAYLOAD)
    except InvalidInput as error:
        raise InvalidValue("value", str(error).removeprefix(f"{error.field}: ")) from error
    ref = f"{form.queue}:{form.number('id')}"
    mount = choose_queue(view.places, form.queue).mount
    name = view.explain(ref=ref, capped=True).data.get("signal")
    steps = Calls(call_stores(view.places)).steps(ref)
    if name is None or digest_of_wait(name, steps) != form.fields.get("digest"):
        raise Outdated(f"The wait of {ref} that the page showed has ended. Nothing was changed. Load the page again.")
    with writing_to(
        [location for location in task_queues(view.places) if location.mount == mount], target
    ) as locations:
        woken = Calls(locations).signal(name, value, None)
    if woken is None:
        raise Outdated("The signal was sent before, and is still kept. Nothing was changed.")
    return woken
