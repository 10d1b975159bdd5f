"""`import_` reads an export however it was saved or piped, or names what is wrong with it."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from qstore import InvalidInput, InvalidType, LocalQueueRepository
from qstore.transfer import export, import_

PAYLOADS = ["é\u2028😀\r\n", "\ufeff" + "\n" * 60_000, '"base64"']


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("data")
    with LocalQueueRepository.open(directory) as queue:
        queue.send_many(PAYLOADS)
    return directory


def exported(place: Path) -> bytes:
    stream = io.BytesIO()
    export(place, stream)
    return stream.getvalue()


SAVED: dict[str, Callable[[bytes], bytes]] = {
    "byte order mark, empty lines": lambda it: b"\xef\xbb\xbf\n" + it.replace(b"\n", b"\r\n \r\n") + b"\x1a",
    "CR, no last line end": lambda it: it.replace(b"\n", b"\r")[:-1],
    "UTF-16 without a mark": lambda it: it.decode().encode("utf-16-be"),
    "UTF-16 in gzip": lambda it: gzip.compress(it.decode().encode("utf-16")),
}


@pytest.mark.slow
@pytest.mark.parametrize("form", SAVED)
def test_saved_file_gives_the_same_rows_and_can_be_overwritten(form: str, data: Path, tmp_path: Path) -> None:
    clean, file = exported(data), tmp_path / "file"
    file.write_bytes(SAVED[form](clean))
    import_(file, tmp_path / "from-file")
    import_(io.BytesIO(file.read_bytes()), tmp_path / "from-stream")
    assert exported(tmp_path / "from-file") == exported(tmp_path / "from-stream") == clean
    export(data, file, overwrite=True)
    assert file.read_bytes() == clean


REFUSED: dict[str, Callable[[bytes], bytes]] = {
    "bzip2": bz2.compress,
    "xz": lzma.compress,
    "gzip data .* is incomplete": lambda it: gzip.compress(it)[:-4],
    "line 2 .* not UTF-8": lambda it: it.decode().encode("cp1252", errors="replace"),
    "damaged text .*utf-16": lambda it: it.decode().encode("utf-16")[:-1],
    "line 6 .* second export": lambda it: it + b"\n" + it,
    "an empty one": lambda _: b"\n",
    "expected a file that export": lambda it: it.replace(b'"last_id":3', b'"last_id":%d' % 2**63),
}


@pytest.mark.slow
def test_error_names_the_cause(data: Path, tmp_path: Path) -> None:
    clean = exported(data)
    for cause, save in REFUSED.items():
        with pytest.raises(InvalidInput, match=cause):
            import_(io.BytesIO(save(clean)), tmp_path / "target")
    assert import_(io.BytesIO(clean), tmp_path / "target") == {"localqueue": 3}


@pytest.mark.parametrize(("has_header", "byte"), [(False, b"{"), (True, b"\x00"), (True, b"x")])
def test_long_line_that_is_no_row_is_not_read_to_its_end(
    has_header: bool, byte: bytes, data: Path, tmp_path: Path
) -> None:
    stream = io.BytesIO(exported(data).splitlines(keepends=True)[0] * has_header + byte * 10**7)
    with pytest.raises(InvalidInput):
        import_(stream, tmp_path / "target")
    assert stream.tell() < 10**6


def test_export_compresses_a_file_that_is_named_so(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    export(data, "~/backup.jsonl.gz")
    assert gzip.decompress((tmp_path / "backup.jsonl.gz").read_bytes()) == exported(data)


def test_text_stream_is_refused(data: Path, tmp_path: Path) -> None:
    text: Any = io.StringIO()
    with pytest.raises(InvalidType, match="binary stream"):
        export(data, text)
    with pytest.raises(InvalidType, match="binary stream"):
        import_(text, tmp_path)
