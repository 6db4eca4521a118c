"""The public modules of jfed, and their names."""

import inspect
import pkgutil


def modules():
    """Dotted names of jfed's public modules."""
    import jfed

    names = ["jfed"]
    for module in pkgutil.walk_packages(jfed.__path__, "jfed."):
        # Not the experiments, which are scripts.
        if not any(part.startswith("_") for part in module.name.split(".")) and "experiments" not in module.name:
            names.append(module.name)
    return sorted(names)


def public(module):
    """Names that a module offers: those of `__all__`, else what it defines itself."""
    if hasattr(module, "__all__"):
        return sorted(module.__all__)
    return sorted(
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and name != "TYPE_CHECKING"
        and not inspect.ismodule(value)
        and getattr(value, "__module__", module.__name__) == module.__name__
    )
