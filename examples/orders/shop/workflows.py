"""Starts the workflows of the shop, and shows how far they are."""

from fastapi import APIRouter, HTTPException, status

from qstore import write_session
from shop.database import Session
from shop.models import Order
from shop.tasks import close_month, ship_express, tasks

__all__ = ["router"]

router = APIRouter(prefix="/workflows")


@router.post("/express/{order_id}", status_code=status.HTTP_202_ACCEPTED)
def start_express(order_id: str, city: str) -> dict[str, str]:
    """Ship an order by courier. A repeated request within a day charges no second fee."""
    with write_session(Session) as session:
        if session.get(Order, order_id) is None:
            raise HTTPException(status.HTTP_404_NOT_FOUND, f"there is no order {order_id}")
        once = ship_express.options(unique=order_id, unique_for=86400)
        return {"ref": once.send(session, order_id=order_id, city=city).ref}


@router.post("/close-month", status_code=status.HTTP_202_ACCEPTED)
def start_closing() -> dict[str, str]:
    """Send the statements, and then record the balance."""
    return {"ref": close_month.send(Session).ref}


@router.get("/{ref}")
def show_workflow(ref: str) -> dict[str, object]:
    """Show the state of a workflow, and the error of each of its steps."""
    with Session() as session:
        call = tasks.status(session, ref)
        if call is None or call.task not in (ship_express.name, close_month.name):
            raise HTTPException(status.HTTP_404_NOT_FOUND, f"there is no workflow {ref}")
        return {"state": call.state, "steps": {step.name: step.error for step in tasks.steps(session, call)}}
