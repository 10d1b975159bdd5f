"""The keys in the localkv that belong to one call. Their values are JSON objects."""


def result_key(ref: str) -> str:
    """Return the key of the result: `{"data": {"return": …}}`, in the form of the arguments in a message."""
    return f"qstore:result:{ref}"


def progress_key(ref: str) -> str:
    """Return the key of the progress: `attempt`, `done`, `of` and `note`. It counts only while this attempt runs."""
    return f"qstore:progress:{ref}"
