"""Pages that start an export, show its progress, and cancel it. The address of an export has the ref of its call."""

from fastapi import APIRouter, HTTPException, status
from fastapi.responses import HTMLResponse, RedirectResponse

from qstore import CallFailed, CallStatus, NoResult, NotFinished
from shop.answers import OrderShown
from shop.database import engine
from shop.tasks import export_orders, tasks

__all__ = ["router"]

router = APIRouter(prefix="/exports")

START = '<form method="post" action="/exports"><button>Export all orders</button></form>'


@router.get("")
def offer_export() -> HTMLResponse:
    """Show the button that starts an export."""
    return _page(START)


@router.post("")
def start_export() -> RedirectResponse:
    """Send the task, and go to the page of this call."""
    sent = export_orders.send(engine)
    return RedirectResponse(f"/exports/{sent.ref}", status.HTTP_303_SEE_OTHER)


@router.get("/{ref}")
def show_export(ref: str) -> HTMLResponse:
    """Show how far an export is. The page loads itself again until the export has ended."""
    call = _export(ref)
    if call.state == "succeeded":
        return _page(f'<p>The export is ready: <a href="/exports/{call.ref}/orders.json">orders.json</a></p>{START}')
    if call.state not in ("queued", "running"):
        return _page(f"<p>The export is {call.state}.</p>{START}")
    value = f'value="{call.progress.done}" max="{call.progress.of}"' if call.progress else ""
    return _page(
        f"<p><label>The export is {call.state}. <progress {value}></progress></label></p>"
        f'<form method="post" action="/exports/{call.ref}/cancel"><button>Cancel</button></form>',
        headers={"Refresh": "1"},
    )


@router.post("/{ref}/cancel")
def cancel_export(ref: str) -> RedirectResponse:
    """Cancel an export. If it is too late for that, the page shows the result."""
    call = _export(ref)
    tasks.cancel(engine, call.ref)
    return RedirectResponse(f"/exports/{call.ref}", status.HTTP_303_SEE_OTHER)


@router.get("/{ref}/orders.json")
def download_export(ref: str) -> list[OrderShown]:
    """Return what the task has returned."""
    try:
        return export_orders.result(engine, ref)
    except NotFinished, CallFailed, NoResult:
        raise HTTPException(status.HTTP_404_NOT_FOUND, f"there is no finished export {ref}") from None


def _export(ref: str) -> CallStatus:
    """Refs are easy to guess. Without the test of the task, a visitor could cancel the charge of an order."""
    call = tasks.status(engine, ref)
    if call is None or call.task != export_orders.name:
        raise HTTPException(status.HTTP_404_NOT_FOUND, f"there is no export {ref}")
    return call


def _page(body: str, headers: dict[str, str] | None = None) -> HTMLResponse:
    return HTMLResponse(f'<!doctype html><html lang="en"><title>Export</title><h1>Export</h1>{body}', headers=headers)
