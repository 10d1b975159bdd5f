"""A stand-in for other companies' services. A test controls it through files, because it runs in the workers."""

import time
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Service:
    """A service that answers at once, unless a test lets the requests about a subject fail or wait."""

    directory: Path

    def request(self, subject: str) -> str:
        with (self.directory / f"{subject}.requests").open("a") as log:
            log.write("request\n")
        while (self.directory / f"{subject}.held").exists():
            time.sleep(0.01)
        failures = self.directory / f"{subject}.failures"
        if failures.exists() and self.count_requests(subject) <= int(failures.read_text()):
            raise ConnectionError("the service is down")
        return f"answer for {subject}"

    def count_requests(self, subject: str) -> int:
        log = self.directory / f"{subject}.requests"
        return len(log.read_text().splitlines()) if log.exists() else 0

    def fail(self, subject: str, *, times: int) -> None:
        (self.directory / f"{subject}.failures").write_text(str(times))

    def hold(self, subject: str) -> None:
        (self.directory / f"{subject}.held").touch()

    def release(self, subject: str) -> None:
        (self.directory / f"{subject}.held").unlink()
