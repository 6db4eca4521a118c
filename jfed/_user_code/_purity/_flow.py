"""Follows changed variables and draws through the source of the user's functions, to see which reach a result.

Each statement is read once, in order, with all branches. Nothing of the user's is called. Of an expression, only this
is known: the reads on which it depends, and the object itself if that exists outside the call.
"""

import ast
import builtins
import functools
import inspect
import sys
import types
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple

from jfed._host import _torch
from jfed._user_code import _variables
from jfed._user_code._purity import _initialisers, _lookup, _snapshot, _source
from jfed._user_code._purity._ledger import Ledger, Read, Value
from jfed._user_code._purity._snapshot import CONTAINERS, MISSING, WHOLE

_CALLBACKS = {"pure_callback", "io_callback", "callback"}
_SEEDS = {"seed", "manual_seed", "set_state", "setstate", "set_rng_state"}
_RESETS = {"clear", "fill", "zero_", "fill_", "copy_", "load_state_dict"}
_GROWS = {"append", "appendleft", "extend", "insert", "add", "pop", "popleft", "remove", "rotate"}
_UPDATES = {"add_", "sub_", "mul_", "lerp_"}
_DRAWS_OF_TORCH = {
    *("rand", "randn", "randint", "randperm", "rand_like", "randn_like", "normal", "bernoulli", "multinomial"),
    *("poisson", "sample", "rsample", "normal_", "uniform_", "bernoulli_", "exponential_", "dropout"),
}
_CALLS = 2000  # that are followed at most


class _Nested(NamedTuple):
    """A function that another one defines."""

    node: _source.Function
    around: "_Frame"


class Flow:
    """The search through all functions.

    Attributes:
      sees_unseeded: whether a generator that is made without a seed counts as a draw.
      trained: a read of each module and optimizer of PyTorch that has changed.
      called: the functions that others have called.
      reloaded: the ids of those that a function loads; None stands for one that is not known.
      initialises: whether the search is within the `init` of a module, where initialisers reach the result.
    """

    def __init__(self, ledger: Ledger, *, sees_unseeded: bool):
        self.ledger, self.sees_unseeded = ledger, sees_unseeded
        self.trained: dict[int, Read] = {}
        self.reloaded: set[int | None] = set()
        self.open: list[ast.AST] = []
        self.called: set[types.FunctionType] = set()
        self.calls = 0
        self.initialises = False

    def first(self, entries: Iterable[Any]) -> Read | None:
        """The first read that makes the result of one of these callables depend on the calls before."""
        reads: set[Read] = set()
        for entry in entries:
            self.ledger.begin_call()
            reads |= self.call(entry, None, {}).reads
        found = [read for read in reads if read.is_draw or self.ledger.carries(read.place)]
        if None not in self.reloaded:
            found += [read for number, read in self.trained.items() if number not in self.reloaded]
        return min(found, key=lambda read: (not read.is_draw, read[:3], len(read.text), read.text), default=None)

    def call(self, callee: Any, args: list[Value] | None, named: dict[str, Value]) -> Value:
        """The result of a user's callable; without `args`, a library calls it."""
        if isinstance(callee, _Nested):
            frame = _Frame(self, callee.around.function, dict(callee.around.variables), callee.around.guards)
            return frame.result_of(callee.node, args or [], named, Value())
        function, bound, keywords = _snapshot.called(callee) or (None, (), {})
        if function is None or (node := _source.definition(function)) is None:
            return _joined(*(args or ()), *named.values())
        self.called |= set() if args is None else {function}
        defaults = {name: x.default for name, x in inspect.signature(function, follow_wrapped=False).parameters.items()}
        keywords = {name: x for name, x in defaults.items() if x is not inspect.Parameter.empty} | keywords
        named = {name: Value(known=x) for name, x in keywords.items()} | named
        given = [*(Value(known=x) for x in bound), *(args or ())]
        return _Frame(self, function, {}, frozenset()).result_of(node, given, named, Value(is_argument=args is None))


def _joined(*values: Value) -> Value:
    return Value(frozenset().union(*(value.reads for value in values)))


def _is_function(value: Value) -> bool:
    return isinstance(value.known, _Nested) or callable(value.known)


class _Frame:
    """One call of a function; `guards` are the reads that decide whether the present statement runs."""

    def __init__(self, flow: Flow, function: types.FunctionType, variables: dict[str, Value], guards: frozenset[Read]):
        self.flow, self.ledger, self.function = flow, flow.ledger, function
        self.variables, self.guards = variables, guards
        self._outer: set[str] = set()  # declared as nonlocal or global
        self._results: list[Value] = []
        self._branches = 0
        self._fallbacks: set[ast.AST] = set()
        self._calls_init = False  # perhaps of a layer that it has made before

    def result_of(self, node: _source.Function, args: list[Value], named: dict[str, Value], other: Value) -> Value:
        """Reads the body; `other` is the value of the arguments that are not given."""
        self.flow.calls += 1
        if node in self.flow.open or self.flow.calls > _CALLS:
            return Value()
        names = [x.arg for x in (*node.args.posonlyargs, *node.args.args)]
        self.variables |= {x.arg: named.get(x.arg, other) for x in ast.walk(node.args) if isinstance(x, ast.arg)}
        self.variables |= dict(zip(names, args, strict=False))
        self._calls_init = any(map(_initialisers.is_init, ast.walk(node)))
        self.flow.open.append(node)
        self._block([ast.Return(node.body)] if isinstance(node, ast.Lambda) else node.body)
        self.flow.open.pop()
        if (name := _source.passed_through(node)) is not None:  # whichever `return` it takes
            return self.variables[name]
        return self._results[0] if len(self._results) == 1 else _joined(*self._results)

    # Statements

    def _block(self, statements: Iterable[ast.AST]) -> None:
        for statement in statements:
            self._statement(statement)

    def _statement(self, node: ast.AST) -> None:
        match node:
            case ast.Return(value=ast.expr() as result):
                self._results.append(self._guarded(self._used(result)))
            case ast.Assign(targets=targets, value=source):
                value = self._value(source)
                for target in targets:
                    self._assign(target, value, source)
            case ast.AnnAssign(target=target, value=ast.expr() as source):
                self._assign(target, self._value(source), source)
            case ast.AugAssign(target=target, value=source):
                self._augment(target, self._used(source))
            case ast.Delete(targets=[ast.Subscript(value=holder, slice=ast.Slice(lower=None, upper=None))]):
                self.ledger.write(
                    (id(self._value(holder).known), WHOLE), Value(), self._tests_of_state(), is_reset=True
                )
            case ast.If(test=test) | ast.While(test=test):
                self._note_fallbacks(test, node.body, node.orelse)
                self._branch(self._used(test), [*node.body, *node.orelse])
            case ast.For(target=target, iter=source):
                items = self._used(source)
                self._assign(target, items, source)
                self._branch(items, [*node.body, *node.orelse])
            case ast.Try():
                self._block(node.body)
                tried = [x for one in node.body for x in ast.walk(one) if isinstance(x, ast.Subscript | ast.Attribute)]
                self._branch(_joined(*map(self._value, tried)), [x for one in node.handlers for x in one.body])
                self._block([*node.orelse, *node.finalbody])
            case ast.With():
                self._block(node.body)
            case ast.Match():
                self._branch(self._used(node.subject), [x for case in node.cases for x in case.body])
            case ast.FunctionDef():
                self.variables[node.name] = Value(known=_Nested(node, self))
            case ast.Nonlocal() | ast.Global():
                self._outer.update(node.names)
            case ast.Import():
                for alias in node.names:
                    name = alias.name if alias.asname else alias.name.partition(".")[0]
                    self.variables[alias.asname or name] = Value(known=sys.modules.get(name, MISSING))
            case ast.ImportFrom():
                scope = getattr(sys.modules.get(node.module or ""), "__dict__", {})
                self.variables |= {x.asname or x.name: Value(known=scope.get(x.name, MISSING)) for x in node.names}
            case ast.Expr():
                self._value(node.value)

    def _branch(self, test: Value, statements: list[ast.stmt]) -> None:
        before, results = self.guards, len(self._results)
        self.guards, self._branches = before | test.reads, self._branches + 1
        self._block(statements)
        self._branches -= 1
        if len(self._results) == results:  # after a return, the rest of the function depends on the test too
            self.guards = before

    def _note_fallbacks(self, test: ast.expr, body: Sequence[ast.AST], orelse: Sequence[ast.AST]) -> None:
        """Notes the code that runs only for want of a seed or a generator, unless that is known to be None."""
        match test:
            case ast.UnaryOp(op=ast.Not(), operand=operand):
                self._note_fallbacks(operand, orelse, body)
            case ast.Compare(left=left, ops=[ast.Is()], comparators=[ast.Constant(value=None)]):
                self._note_fallbacks(left, orelse, body)
            case ast.Compare(left=left, ops=[ast.IsNot()], comparators=[ast.Constant(value=None)]):
                self._note_fallbacks(left, body, orelse)
            case ast.Name() | ast.Attribute() | ast.Subscript() if self._value(test).known is not None:
                self._fallbacks.update(x for one in orelse for x in ast.walk(one))

    def _guarded(self, value: Value) -> Value:
        return value._replace(reads=value.reads | self.guards)

    def _tests_of_state(self) -> frozenset[Read]:
        return frozenset(read for read in self.guards if not read.is_draw)

    def _assign(self, target: ast.expr, value: Value, source: ast.expr) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            parts = source.elts if isinstance(source, ast.Tuple) and len(source.elts) == len(target.elts) else None
            values = [_joined(value)] * len(target.elts) if parts is None else list(map(self._value, parts))
            for one, own, part in zip(target.elts, values, parts or [source] * len(values), strict=True):
                self._assign(one, own, part)
            return
        holder, key = self._place(target)
        if holder is MISSING:
            self._set_local(target, value)
        elif not _source.keeps(target, source):
            place = id(holder), key
            is_from_itself = any(read.place == place for read in value.reads - self.guards)
            is_update = _source.computes_from(target, source) or (is_from_itself and isinstance(source, ast.BinOp))
            if is_update and not self.ledger.fills(holder, self._tests_of_state()):
                self.ledger.update(place)
            is_reset = isinstance(target, ast.Subscript) and ast.unparse(target.slice) in (":", "...")
            self.ledger.write(place, value, self._tests_of_state(), is_reset=is_reset)

    def _augment(self, target: ast.expr, value: Value) -> None:
        before, (holder, key) = self._value(target), self._place(target)
        if self.ledger.has_changed((id(before.known), WHOLE)):  # in place
            self.ledger.update((id(before.known), WHOLE))
        if holder is MISSING:
            self._set_local(target, before._replace(reads=before.reads | value.reads, is_argument=False))
        else:
            self.ledger.update((id(holder), key))

    def _set_local(self, target: ast.expr, value: Value) -> None:
        """Assigns a local variable, or a part of one."""
        root = target
        while isinstance(root, ast.Attribute | ast.Subscript | ast.Starred):
            root = root.value
        if not isinstance(root, ast.Name) or (root is not target and root.id not in self.variables):
            return
        before, value = self.variables.get(root.id), self._guarded(value)
        if before is not None and root is not target:
            value = before._replace(reads=before.reads | value.reads) if before.known is MISSING else before
        elif before is not None and self._branches:
            value = _joined(before, value)
        self.variables[root.id] = value

    # Expressions

    def _place(self, node: ast.expr) -> tuple[Any, Hashable]:
        """The holder and the key of a variable outside the call; the holder of any other is `MISSING`."""
        if isinstance(node, ast.Name):
            code = self.function.__code__
            is_declared = isinstance(node.ctx, ast.Load) or node.id in self._outer
            if node.id in self.variables or not is_declared:
                return MISSING, WHOLE
            cells = dict(zip(code.co_freevars, self.function.__closure__ or (), strict=True))
            return (cells[node.id], "") if node.id in cells else (self.function.__globals__, node.id)
        if isinstance(node, ast.Attribute):
            return _lookup.owner(self._value(node.value).known, node.attr), node.attr
        if isinstance(node, ast.Subscript):
            holder = self._value(node.value).known
            return holder, _lookup.key(holder, self._value(node.slice).known)
        return MISSING, WHOLE

    def _read(self, node: ast.expr, place: _snapshot.Place, *, is_draw: bool = False) -> Read:
        code = self.function.__code__
        return Read(code.co_filename, node.lineno, code.co_name, ast.unparse(node), place, is_draw)

    def _load(self, node: ast.expr, holder: Any, key: Hashable, through: Value) -> Value:
        """The value of a variable outside the call, whose holder is the value `through`."""
        place, known = (id(holder), key), _lookup.entry(holder, key)
        if _snapshot.is_trained(known) and self.ledger.has_changed((id(known), WHOLE)):
            self.flow.trained.setdefault(id(known), self._read(node, (id(known), WHOLE)))
        if not self.ledger.has_changed(place):
            return Value(through.reads, known)
        read = self._read(node, place)
        return self.ledger.read(read) or Value(through.reads | {read}, known)

    def _draw(self, node: ast.expr, generator: Any) -> Value:
        is_fixed = self.ledger.is_seeded or self._tests_of_state()  # the latter fills a cache
        if is_fixed or not self.ledger.has_changed((id(generator), WHOLE)):
            return Value()
        return Value(frozenset([self._read(node, (id(generator), WHOLE), is_draw=True)]))

    def _used(self, node: ast.expr, value: Value | None = None) -> Value:
        """An expression of which anything may be read, and any function be called."""
        value = value or self._value(node)
        known = value.known
        owner = known.__self__ if isinstance(known, types.MethodType | types.BuiltinMethodType) else known
        if known is MISSING:
            return value
        if isinstance(known, _Nested):
            return _joined(value, self.flow.call(known, None, {}))
        if _snapshot.is_generator(owner):
            return _joined(value, self._draw(node, owner))
        is_whole = not _snapshot.is_users_class(type(known)) and not callable(known)
        contents = self._load(node, known, WHOLE, value) if is_whole else value
        results = [self.flow.call(entry, None, {}) for entry, _ in _snapshot.entries(known)]
        return _joined(contents, *results)._replace(known=value.known)

    def _value(self, node: ast.expr) -> Value:
        match node:
            case ast.Constant():
                return Value(known=node.value)
            case ast.UnaryOp(op=ast.USub(), operand=ast.Constant(value=int() as number)):
                return Value(known=-number)
            case ast.Name() if node.id in self.variables:
                return self.variables[node.id]
            case ast.Name():
                holder, key = self._place(ast.Name(node.id, ast.Load()))
                value = self._load(node, holder, key, Value())
                is_builtin = holder is self.function.__globals__ and node.id not in holder
                return Value(known=getattr(builtins, node.id, MISSING)) if is_builtin else value
            case ast.Attribute():
                return self._attribute(node, self._value(node.value), node.attr)
            case ast.Subscript():
                return self._item(node, self._value(node.value), self._used(node.slice))
            case ast.Call() if _initialisers.is_init(node) and not self.flow.initialises:
                self.flow.initialises = True
                value, self.flow.initialises = self._call(node), False
                return value
            case ast.Call():
                return self._call(node)
            case ast.Lambda():
                return Value(known=_Nested(node, self))
            case ast.NamedExpr():
                self._set_local(node.target, self._value(node.value))
                return self._value(node.target)
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
                before = dict(self.variables)
                for loop in node.generators:
                    self._assign(loop.target, self._used(loop.iter), loop.iter)
                value, self.variables = _joined(*map(self._used, _source.expressions(node))), before
                return value
            case ast.BoolOp(op=ast.Or(), values=[first, *others]):
                self._note_fallbacks(first, [], others)
            case ast.IfExp():
                self._note_fallbacks(node.test, [node.body], [node.orelse])
                test, guards = self._used(node.test), self.guards
                self.guards |= test.reads
                value, self.guards = _joined(test, self._used(node.body), self._used(node.orelse)), guards
                return value
        return _joined(*map(self._used, _source.expressions(node)))

    def _item(self, node: ast.expr, base: Value, index: Value) -> Value:
        if base.known is MISSING:
            return _joined(base, index)
        return self._load(node, base.known, _lookup.key(base.known, index.known), _joined(base, index))

    def _attribute(self, node: ast.expr, base: Value, name: str) -> Value:
        if name in ("shape", "dtype", "ndim", "size"):
            return _joined(base)
        if base.known is MISSING:
            return Value(base.reads, is_argument=base.is_argument)
        holder = _lookup.owner(base.known, name)
        if holder is MISSING:
            return _joined(self._used(node, base))
        value = self._load(node, holder, name, base)
        member = value.known
        if isinstance(holder, type) and isinstance(member, staticmethod | classmethod | property | types.FunctionType):
            if isinstance(member, property):
                return self.flow.call(member.fget, [base], {})
            instance = None if isinstance(base.known, type) else base.known
            return value._replace(known=member.__get__(instance, holder))
        return value

    def _call(self, node: ast.Call) -> Value:
        name = _source.last_name(node.func)
        nodes = node.args[1:] if name in _CALLBACKS else node.args  # the host calls that function in each round
        args, named = list(map(self._value, nodes)), {x.arg or "": self._value(x.value) for x in node.keywords}
        base = self._value(node.func.value) if isinstance(node.func, ast.Attribute) else Value()
        self.ledger.is_seeded |= name in _SEEDS
        if (result := self._of_python(node, name, base, args)) is not None:
            return result
        is_method = isinstance(node.func, ast.Attribute)
        callee = self._attribute(node.func, base, name) if is_method else self._value(node.func)
        if isinstance(callee.known, _Nested) or _snapshot.called(callee.known):
            result = self.flow.call(callee.known, args, named)
            return result._replace(reads=result.reads | callee.reads)
        keywords = node.keywords
        if not self.flow.initialises and not self._calls_init:
            layer = args[0].known if callee.known is functools.partial and args else callee.known
            unused = [x for x in named if _initialisers.is_unused(layer, x, is_function=_is_function(named[x]))]
            keywords = [x for x in keywords if x.arg not in unused]
            if is_method and name in _initialisers.LOOKUPS:
                nodes, keywords = nodes[: 2 if name == "variable" else 1], []
        given = [*map(self._used, nodes, args), *(self._used(x.value, named[x.arg or ""]) for x in keywords)]
        result = _joined(
            self._used(node.func, callee), *given, self._hidden_draw(node, callee.known, [*args, *named.values()])
        )
        if is_method and name in _GROWS | _UPDATES | {"update", "setdefault"}:
            self._set_local(node.func, result)
        if name == "shuffle" and nodes:
            self._set_local(nodes[0], result)
        return result

    def _of_python(self, node: ast.Call, name: str, base: Value, args: list[Value]) -> Value | None:
        """Notes what a built-in function or a method of a container does; returns its result if that is special."""
        holder, first = base.known, next(iter(args), Value())
        if name in ("getattr", "hasattr") and len(args) > 1 and isinstance(args[1].known, str):
            return self._attribute(node, first, args[1].known)
        if name == "next" and _snapshot.is_users_class(type(first.known)):
            return self.flow.call(getattr(first.known, "__next__", None), [], {})
        if name == "next" and not self._tests_of_state():
            self.ledger.update((id(first.known), WHOLE))
        if name in ("get", "setdefault") and isinstance(holder, dict):
            return self._item(node, base, first)
        if name in _GROWS and isinstance(holder, CONTAINERS) and not isinstance(holder, dict):
            self.ledger.grow(holder, first, self._tests_of_state())
            return None if name in ("pop", "popleft") else Value()
        if name in _UPDATES and _torch.is_a(holder, "Tensor"):
            self.ledger.update((id(holder), WHOLE))
        if name in _RESETS or name == "vector_to_parameters":
            self.flow.reloaded.add(id(holder) if _snapshot.is_trained(holder) else None)
        if name in _RESETS and holder is not MISSING and not _snapshot.is_users_class(type(holder)):
            self.ledger.write((id(holder), WHOLE), _joined(*args), self._tests_of_state(), is_reset=True)
            return Value()
        return None

    def _hidden_draw(self, node: ast.Call, callee: Any, given: list[Value]) -> Value:
        """The draw of a library's function from a generator that the call does not name."""
        name = _source.last_name(node.func)
        is_new = name in _snapshot.MAKERS and _snapshot.is_of(callee, "numpy", "random") and node not in self._fallbacks
        is_new &= "seed" not in self.function.__code__.co_names  # a method that may follow
        if self.flow.sees_unseeded and is_new and all(x.known is None for x in given):
            is_cached = self._tests_of_state()
            return Value(frozenset(() if is_cached else [self._read(node.func, (0, WHOLE), is_draw=True)]))
        package = "numpy" if name == "rvs" else "torch" if name in _DRAWS_OF_TORCH else None
        is_of_jax = _snapshot.is_of(callee, *_variables.LIBRARIES)
        return Value() if is_of_jax else self._draw(node.func, _snapshot.global_generators().get(package or ""))
