"""The interface through which each database converts a field to a form."""

from abc import ABC, abstractmethod
from collections.abc import Callable

from qstore.orm.functions import Sql
from qstore.orm.values.forms import Form
from qstore.orm.values.usages import Usage


class Database(ABC):
    """The SQL of the forms on one database."""

    accepts_value_for: frozenset[Form]
    """The forms for which `VALUE` serves as it is, or makes the database raise an error."""

    @abstractmethod
    def check(self, usage: Usage) -> None:
        """Refuse a usage in which the database would give a wrong result."""

    @abstractmethod
    def from_json(self, json: Sql, usage: Usage) -> Sql:
        """Convert JSON."""

    def from_value(self, value: Sql, usage: Usage) -> Sql:
        """Convert an expression that has the form `VALUE`."""
        return self.from_json(value, usage)

    @abstractmethod
    def to_json(self, plain: Sql, form: Form | None) -> Sql:
        """Return a text, a number, a boolean or an expression of an unknown type as JSON."""

    @abstractmethod
    def as_key(self, json: Sql, usage: Usage) -> Sql:
        """Return a field by which its query groups. `null` and a missing field must be one group."""

    @abstractmethod
    def never_null(self, converted: Sql, form: Form) -> Sql:
        """Replace NULL by something that equals no value. NOT IN finds nothing if its subquery has a NULL."""

    def fetched(self, value: Sql, to_sql: Callable[[Sql], str]) -> str:
        """Return the SQL that hands a `VALUE` to the driver. `to_sql` compiles an expression."""
        return to_sql(value)
