"""An extension of griffe. The API reference shows the types that a caller gets, where the source says `Any`."""

# ruff: noqa: INP001  griffe loads this file by its path

from griffe import Docstring, Extension, Function


class Signatures(Extension):
    """Shows the sync overloads of a function, and names the results whose type is known only at run time."""

    def on_function_instance(self, *, func: Function, **_: object) -> None:
        """Change a function that griffe has just read."""
        if func.overloads:
            _show_sync_overloads(func, func.overloads)
        elif func.name == "current_session":
            func.returns = "Session | AsyncSession"
        elif "library" in func.parameters and str(func.returns) == "Any":
            func.returns = "DataFrame | Iterator[DataFrame]" if "chunk" in func.parameters else "DataFrame"
        for signature in [func, *(func.overloads or [])]:
            _keep_param_spec(signature)


def _keep_param_spec(function: Function) -> None:
    """Turn `P.args` and `P.kwargs` into text, because mkdocstrings shows only the last part of a dotted name."""
    for parameter in function.parameters:
        if str(parameter.annotation) in ("P.args", "P.kwargs"):
            parameter.annotation = str(parameter.annotation)


def _show_sync_overloads(function: Function, overloads: list[Function]) -> None:
    sync_overloads = [overload for overload in overloads if not _async_parameter(overload)]
    async_overloads = [overload for overload in overloads if _async_parameter(overload)]
    function.overloads = _most_general(sync_overloads or async_overloads)  # `AsyncWorker` has no sync overload
    if len(function.overloads) == 1:  # the implementation of `send` has a default for `bind`, which is required
        function.parameters = function.overloads[0].parameters
    _copy_types(_fullest(function.overloads), function)
    if sync_overloads and async_overloads and function.docstring:
        _describe_async_twin(_fullest(async_overloads), function.docstring)


def _async_parameter(overload: Function) -> str | None:
    """Return the name of the parameter that takes only async objects, such as an `AsyncBind`."""
    for parameter in overload.parameters:
        if str(parameter.annotation).startswith(("Async", "async_")):
            return parameter.name
    return None


def _most_general(overloads: list[Function]) -> list[Function]:
    """Of the overloads with the same required and optional parameters, keep the last, which covers the others."""
    by_parameters = {}
    for overload in overloads:
        parameters = tuple((parameter.name, parameter.required) for parameter in overload.parameters)
        by_parameters[parameters] = overload
    return list(by_parameters.values())


def _fullest(overloads: list[Function]) -> Function:
    """Return the last of the overloads with the most parameters."""
    return max(reversed(overloads), key=lambda overload: len(overload.parameters))


def _copy_types(overload: Function, function: Function) -> None:
    """Replace `Any` in the implementation, from which the tables of parameters and results take their types."""
    for parameter in function.parameters:
        if str(parameter.annotation) == "Any" and parameter.name in overload.parameters:
            parameter.annotation = overload.parameters[parameter.name].annotation
    if str(function.returns) == "Any":
        function.returns = overload.returns


def _describe_async_twin(twin: Function, docstring: Docstring) -> None:
    """Add a sentence after the summary."""
    is_coroutine = str(twin.returns).startswith("Coroutine[")
    result = "a coroutine with the same result" if is_coroutine else f"an `{twin.returns}`"
    sentence = f"If `{_async_parameter(twin)}` is async, this method returns {result}."
    summary, _, details = docstring.value.partition("\n\n")
    docstring.value = f"{summary}\n\n{sentence}\n\n{details}".rstrip()
