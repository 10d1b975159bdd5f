"""The base class of the mapped classes, native and mounted."""

from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import inspect
from sqlalchemy.orm import InstanceState

from qstore.errors import short_repr


class Model:
    """A row of a store. It prints only its key, because payloads and values can be large or confidential."""

    def __repr__(self) -> str:
        state: InstanceState[Any] = inspect(self, raiseerr=True)
        names = [column.name for column in state.mapper.primary_key]
        key = state.identity or [state.dict.get(name) for name in names]  # an expired attribute would run a query
        fields = " ".join(f"{name}={short_repr(value)}" for name, value in zip(names, key, strict=True))
        return f"<{type(self).__name__} {fields}>"


def unlisted_subclass(
    name: str, parent: type, ancestors: Sequence[type], attributes: Mapping[str, Any], metaclass: Any = type
) -> Any:
    """Return a new subclass of `parent` whose MRO ends with `ancestors`, the MRO of an application's base.

    A session with `binds={Base: engine}` chooses the engine by the MRO. An ordinary subclass would also be listed in
    `Base.__subclasses__()`, and so get each `with_loader_criteria` of the base.
    """

    class WithAncestors(metaclass):  # type: ignore[misc]  # the application chooses the metaclass
        def mro(cls) -> list[type]:  # noqa: N805  this is a metaclass
            return [*(base for base in super().mro() if base not in ancestors), *ancestors]

    return WithAncestors(name, (parent,), dict(attributes))
