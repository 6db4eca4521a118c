"""Passes the shards of a frozen model to compiled programs as arguments, although losses close over them.

JAX before 0.12 would copy each such array whole into the program, and later versions do so with small ones. That fails
if other processes hold parts of it. Programs for GPUs take the same way, to get the options of their compiler.
"""

import weakref
from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, Literal

from jfed import messages, tree
from jfed._base import _unread
from jfed._gpu import compiler
from jfed._jax import bodies, compatibility
from jfed.core import Tree

_LARGE = 10**8  # bytes of a frozen model
_SPLIT: "weakref.WeakValueDictionary[int, jax.Array]" = weakref.WeakValueDictionary()
_PROGRAMS: "weakref.WeakKeyDictionary[ClosedJaxpr, dict[tuple, Callable]]" = weakref.WeakKeyDictionary()
_WITH_OPTIONS: "weakref.WeakKeyDictionary[Any, dict[tuple, Any]]" = weakref.WeakKeyDictionary()


def is_split(x: Any) -> bool:
    """Whether a leaf is an array of which each device has only a part."""
    return isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer) and not x.is_fully_replicated


def declare(frozen: Tree) -> None:
    """Notes the arrays of a tree that programs will close over, for as long as they live."""
    _SPLIT.update({id(x): x for x in jax.tree.leaves(frozen) if is_split(x)})


def warn_of_copies(where: str, frozen: Tree) -> None:
    """Warns if large arrays that programs will close over, and that are not split, are copied into each of them."""
    whole = [x for x in jax.tree.leaves(frozen) if not is_split(x) and not isinstance(x, _unread.Unread)]
    if tree.nbytes(whole) > _LARGE and compatibility.copies_constants():
        messages.warn(
            messages.SlowOrLarge,
            f"{where}: JAX {jax.__version__} copies the frozen model into every program that it compiles, which costs "
            "memory and time",
            "Upgrade JAX to 0.12, or set the environment variable JAX_USE_SIMPLIFIED_JAXPR_CONSTANTS=1 before "
            "importing JAX",
        )


def are_in(program: ClosedJaxpr) -> bool:
    """Whether a program closes over a declared array, also within its calls and loops."""
    if not _SPLIT:
        return False
    eqns = bodies.equations(program.jaxpr)
    programs = [program, *(body for eqn in eqns for body in bodies.held(eqn))]
    constants = [x for one in programs for x in getattr(one, "consts", ())]
    literals = [atom.val for eqn in eqns for atom in eqn.invars if isinstance(atom, Literal)]
    return any(id(x) in _SPLIT for x in (*constants, *literals))


def lie_on(mesh: Any) -> bool:
    """Whether any declared array is split over a mesh."""
    return any(getattr(x.sharding, "mesh", None) == mesh for x in _SPLIT.values())


def call(jitted: Any, static: int, *args: Any, donated: range = range(0)) -> Tree:
    """Calls a function of `jax.jit` whose first arguments are `static`; `donated` counts the leaves of the others."""
    options = compiler.options(args[static:])
    if not (_SPLIT or options) or jax.config.jax_disable_jit:
        return jitted(*args)
    if not _SPLIT:
        leaves, structure = jax.tree.flatten(args[static:])
        return _with_options(jitted, donated, options)(args[:static], structure, *leaves)
    traced = jitted.trace(*args)
    program, leaves = traced.jaxpr, jax.tree.leaves(args[static:])
    has_shards = any(id(x) in _SPLIT for x in program.consts)
    if len(program.in_avals) != len(leaves) or not (options or has_shards):
        return jitted(*args)
    results = _with_arguments(program, donated, options)(program.consts if has_shards else None, *leaves)
    return jax.tree.unflatten(jax.tree.structure(traced.out_info), results)


def compiled(jitted: Any, *args: Any, donated: range = range(0)) -> tuple[Callable, Any]:
    """Compiles what `call` would run; returns a function of such arguments, and its executable."""
    traced, options = jitted.trace(*args), compiler.options(args)
    program, structure = traced.jaxpr, jax.tree.structure(traced.out_info)
    if not any(id(x) in _SPLIT for x in program.consts):
        executable = traced.lower().compile(options)
        return executable, executable
    executable = _with_arguments(program, donated, options).lower(program.consts, *jax.tree.leaves(args)).compile()
    return lambda *args: jax.tree.unflatten(structure, executable(program.consts, *jax.tree.leaves(args))), executable


def count(jitted: Any) -> int:
    """The number of programs with options that `call` has compiled for a function."""
    return sum(made._cache_size() for made in _WITH_OPTIONS.get(jitted, {}).values())


def forget(jitted: Any) -> None:
    """Frees the programs that `call` has compiled for a function."""
    _WITH_OPTIONS.pop(jitted, None)


def _with_options(jitted: Any, donated: range, options: dict[str, Any]) -> Callable:
    """The function of its static arguments, the structure of the others, and their leaves."""
    made, key = _WITH_OPTIONS.setdefault(jitted, {}), (donated, *options)
    if key not in made:
        known: Any = weakref.ref(jitted)

        def jfed_program(static: tuple, structure: Any, *leaves: Any) -> Tree:
            return known()(*static, *jax.tree.unflatten(structure, leaves))

        given_up = [2 + place for place in donated]
        made[key] = jax.jit(jfed_program, static_argnums=(0, 1), donate_argnums=given_up, compiler_options=options)
    return made[key]


def _with_arguments(program: ClosedJaxpr, donated: range, options: dict[str, Any]) -> Any:
    known = weakref.proxy(program)  # whose constants must be freed with the model

    def evaluated(constants: list | None, *leaves: Any) -> list:
        return jax.core.eval_jaxpr(known.jaxpr, constants or known.consts, *leaves)

    made, key = _PROGRAMS.setdefault(program, {}), (donated, *options)
    if key not in made:
        made[key] = jax.jit(evaluated, donate_argnums=[1 + place for place in donated], compiler_options=options)
    return made[key]
