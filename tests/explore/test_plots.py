"""The plots of a view."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("matplotlib", reason="the extra test-all contains it")

import matplotlib as mpl
import matplotlib.pyplot as plt
from matplotlib.axes import Axes
from matplotlib.container import BarContainer

from qstore import Event, LocalQueueRepository, QstoreError, TransportRepository, View, open_view
from qstore.explore.charts.plots import COLOURS
from qstore.explore.rows.limits import CAP

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def closed_figures() -> Iterator[None]:
    mpl.use("Agg")
    yield
    plt.close("all")


def bars(ax: Axes) -> dict[str, dict[str, int]]:
    """Return the length of each state in each bar of a plot."""
    names = [label.get_text() for label in ax.get_yticklabels()]
    found: dict[str, dict[str, int]] = {name: {} for name in names}
    for container in ax.containers:
        assert isinstance(container, BarContainer)
        for name, patch in zip(names, container.patches, strict=True):
            if patch.get_width():
                found[name][str(container.get_label())] = round(patch.get_width())
    return found


def labels(ax: Axes) -> list[str]:
    return [text.get_text() for text in ax.texts]


def test_plot_depth_has_a_bar_and_the_numbers_for_each_store(view: View) -> None:
    ax = view.plot_depth()
    assert bars(ax) == {
        "transport": {"ready": 2, "in flight": 1, "delayed": 1, "waiting": 4},
        "localkv": {"live": 2, "expired": 1},
        "localqueue": {"ready": 3, "in flight": 1},
    }
    assert labels(ax)[0] == "8: 2 ready, 1 in flight, 1 delayed, 4 waiting"
    assert ax.get_xlabel() == "rows"
    assert ax.get_title(loc="left")
    legend = ax.get_legend()
    assert legend is not None
    assert [each.get_text() for each in legend.get_texts()] == [
        "ready",
        "live",
        "in flight",
        "delayed",
        "waiting",
        "expired",
    ]


def test_plot_depth_names_the_state_if_all_rows_have_the_same_one(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue, open_view(tmp_path) as view:
        queue.send_many(["a", "b"])
        assert labels(view.plot_depth()) == ["2 ready"]


def test_plot_age_counts_messages_by_range_of_age(view: View) -> None:
    ax = view.plot_age()
    assert bars(ax) == {"10 s to 1 min": {"ready": 3, "in flight": 1}}
    assert "localqueue" in ax.get_title(loc="left")
    assert ax.get_xlabel() == "messages"


def test_plot_groups_shows_the_groups_with_most_messages_first(tmp_path: Path) -> None:
    with TransportRepository.open(tmp_path / "transport.sqlite") as transport, open_view(tmp_path) as view:
        transport.publish_many([(f"g{n}", Event(kind="k")) for n in range(30) for _ in range(n + 1)])
        transport.claim("w", 60)
        ax = view.plot_groups(most=3)
        assert bars(ax) == {f"g{n}": {"ready": 1, "waiting": n} for n in (29, 28, 27)}
        assert "the 3 largest of 30 groups" in ax.get_title(loc="left")
        assert bars(view.plot_groups(most=50))["g0"] == {"in flight": 1}
        assert "(29 never)" in view.plot_age().get_title(loc="left")


def test_plot_groups_shows_that_one_message_of_a_group_is_in_flight(view: View) -> None:
    assert bars(view.plot_groups()) == {
        "delayed": {"delayed": 1, "waiting": 1},
        "expired": {"ready": 1, "waiting": 1},
        "held": {"in flight": 1, "waiting": 1},
        "ready": {"ready": 1, "waiting": 1},
    }


def test_plot_groups_names_the_state_of_each_group(view: View) -> None:
    assert labels(view.plot_groups()) == ["2 (delayed)", "2 (ready)", "2 (in flight)", "2 (ready)"]


def test_the_label_of_a_long_bar_stays_clear_of_the_legend(tmp_path: Path) -> None:
    with TransportRepository.open(tmp_path) as transport, open_view(tmp_path) as view:
        transport.publish_many([("a customer with a long name", Event(kind="k"))] * 1_000)
        transport.claim("w", 60)
        ax = view.plot_groups()
    plt.gcf().draw_without_rendering()
    [label] = ax.texts
    assert label.get_text() == "1,000 (in flight)"
    assert label.get_window_extent().x1 < ax.get_window_extent().x1


def test_plot_backlog_says_that_it_counts_waiting_messages(view: View) -> None:
    ready, waiting = 2, 4
    ax = view.plot_backlog(queue="transport")
    assert f"transport: {ready + waiting} now" in labels(ax)[0]
    assert ax.get_ylabel() == "ready and waiting messages"


def test_plot_backlog_counts_beyond_the_limit_of_the_quick_counts(tmp_path: Path) -> None:
    backlog = CAP + 50
    with TransportRepository.open(tmp_path) as transport, open_view(tmp_path) as view:
        transport.publish_many([(f"g{number % 3}", Event(kind="k")) for number in range(backlog + 1)])
        transport.claim("w", 60)
        assert f"transport: {backlog:,} now" in labels(view.plot_backlog())[0]


def test_a_plot_of_empty_stores_says_so(tmp_path: Path) -> None:
    TransportRepository.open(tmp_path / "transport.sqlite").close()
    LocalQueueRepository.open(tmp_path).close()
    with open_view(tmp_path) as view:
        for ax in (view.plot_depth(), view.plot_age(), view.plot_groups()):
            assert "no rows" in labels(ax)


def test_a_plot_uses_the_axes_of_the_caller(view: View, tmp_path: Path) -> None:
    figure, axes = plt.subplots(3)
    drawn = [view.plot_depth(ax=axes[0]), view.plot_age(ax=axes[1]), view.plot_groups(ax=axes[2])]
    assert all(ax is given for ax, given in zip(drawn, axes, strict=True))
    figure.savefig(tmp_path / "all.png")
    assert (tmp_path / "all.png").stat().st_size > 10_000


def test_without_matplotlib_the_error_names_the_extra(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    script = (
        "import sys; sys.modules['matplotlib'] = None; import qstore\n"
        f"try: qstore.open_view({str(tmp_path)!r}).plot_depth()\n"
        "except qstore.BackendUnsupported as error: print(error)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert "pip install 'qstore[notebook]'" in done.stdout


def test_each_state_is_visible_on_a_white_and_on_a_black_background() -> None:
    for state, colour in COLOURS.items():
        assert 0.1 < sum(mpl.colors.to_rgb(colour)) / 3 < 0.9, state


def test_a_closed_view_cannot_be_plotted(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    view = open_view(tmp_path)
    view.close()
    with pytest.raises(QstoreError, match="this view is closed"):
        view.plot_depth()
