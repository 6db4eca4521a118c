"""Lists what programs can use of jfed: public names, their parameters in order, and fields.

`python tests/released/surface.py > names.json`, with the newest released commit on the path, makes the list that
tests/test_released.py holds the kit to. Names in the list of an earlier release stay in it.
"""

import importlib
import inspect
import json
import pkgutil
from pathlib import Path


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


def parameters(function):
    """Parameters as they stand in a `def`, `=` marking a default: "loss optimizer * batch_size epochs="."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return ""
    words, keyword_only = [], False
    for p in signature.parameters.values():
        if p.kind is p.KEYWORD_ONLY and not keyword_only:
            keyword_only = True
            words.append("*")
        star = {p.VAR_POSITIONAL: "*", p.VAR_KEYWORD: "**"}.get(p.kind, "")
        keyword_only |= p.kind is p.VAR_POSITIONAL
        words.append(f"{star}{p.name}{'=' if p.default is not p.empty else ''}")
    return " ".join(words)


def described(value):
    """What a program may rely on of one name."""
    if not callable(value):
        return {}
    found = {"parameters": parameters(value)}
    if inspect.isclass(value):
        fields = getattr(value, "_fields", None) or list(getattr(value, "__dataclass_fields__", ()))
        found["fields"] = " ".join(fields)
        for name, method in vars(value).items():
            if not name.startswith("_") and inspect.isfunction(method):
                found[f".{name}"] = parameters(method)
    return found


def surface(before):
    """`{module: {name: description}}`, with the modules and names of an earlier list."""
    found = {}
    for name in sorted({*modules(), *before}):
        module = importlib.import_module(name)
        items = sorted({*(public(module) if hasattr(module, "__file__") else ()), *before.get(name, {})})
        found[name] = {item: described(getattr(module, item)) for item in items}
    return found


if __name__ == "__main__":
    before = json.loads(Path(__file__).with_name("names.json").read_text(encoding="utf-8"))
    rows = [f"{json.dumps(name)}: {json.dumps(items)}" for name, items in surface(before).items()]
    print("{\n" + ",\n".join(rows) + "\n}")
