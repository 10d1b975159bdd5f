"""Back ends that let other libraries keep their keys in the localkv."""
