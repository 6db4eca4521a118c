"""The keys of programs, and the folder that keeps them."""

import os
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.extend.core import Primitive

from jfed._host import _machine
from jfed._programs import _key
from jfed._programs._key import key_of
from jfed._storage import _cache

X = np.ones((4, 3), np.float32)
NOISE = np.random.default_rng(0).bytes(400_000)


def key(function, x=X):
    return key_of(jax.make_jaxpr(function)(x))


def test_programs_that_differ_in_anything_have_different_keys():
    table = np.arange(3000.0, dtype=np.float32)
    other = np.where(table == 1500, 0, table)  # numpy prints neither entry
    functions = [
        lambda x: x * 0.0,
        lambda x: x * -0.0,
        lambda x: x * np.nextafter(np.float32(1), 2),
        lambda x: x * 1.0,
        lambda x: (x - x[0], x),
        lambda x: (x[0] - x, x),
        lambda x: (x, x[0] - x),
        lambda x: x @ x.T,
        lambda x: jnp.matmul(x, x.T, precision="highest"),
        lambda x: x.sum() * table,
        lambda x: x.sum() * other,
        lambda x: jax.jit(lambda x: x.sum() * table)(x),
        lambda x: jax.jit(lambda x: x.sum() * other)(x),
        lambda x: lax.fori_loop(0, 2, lambda i, x: 2 * x, x),
        lambda x: lax.fori_loop(0, 3, lambda i, x: 2 * x, x),
        lambda x: lax.fori_loop(0, 3, lambda i, x: 3 * x, x),
        lambda x: jnp.take(x, jnp.int32(x[0]), 0, mode="clip"),
        lambda x: jnp.take(x, jnp.int32(x[0]), 0, mode="fill"),
        lambda x: x + jax.random.uniform(jax.random.key(0)),
        lambda x: x + jax.random.uniform(jax.random.key(0, impl="rbg")),
    ]
    with jax.numpy_rank_promotion("allow"):
        keys = [*map(key, functions), key(functions[0], X[:2]), key(functions[0], X.astype(np.float16))]
        assert None not in keys and len(set(keys)) == len(keys)
        assert keys[: len(functions)] == [key(lambda y, f=f: f(y)) for f in functions]


def test_another_setting_library_or_machine_has_another_key(monkeypatch):
    keys = [key(jnp.sin)]
    with jax.default_matmul_precision("highest"):
        keys.append(key(jnp.sin))
    monkeypatch.setenv("JFED_KERNELS", "0")
    keys.append(key(jnp.sin))
    monkeypatch.setattr(_key, "_installation", _key._installation.__wrapped__)
    monkeypatch.setattr(_machine, "processor", lambda: ["flags: sse2"])
    keys.append(key(jnp.sin))
    monkeypatch.setattr(_key.metadata, "version", lambda name: "99")
    assert len({*keys, key(jnp.sin)}) == 5


def test_a_program_that_holds_code_of_others_has_no_key():
    own = Primitive("sin")
    own.def_abstract_eval(lambda x: x)
    assert key(own.bind) is None
    assert key(lambda x: jax.pure_callback(np.sin, x, x)) is None
    assert key(lambda x: jax.debug.print("{}", x)) is None
    assert key(lambda x: jax.ffi.ffi_call("mine", x)(x, table=np.zeros(2000))) is None


def test_the_functions_of_numpy_that_jax_keeps_whole_have_keys():
    found = [key(lambda x, side=side: jnp.searchsorted(x.ravel(), x, side=side)) for side in ("left", "right")]
    found.append(key(lambda x: jnp.nonzero(x.ravel(), size=2)))
    assert None not in found and len(set(found)) == 3


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("JFED_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("JFED_CACHE_MB", "1")
    return tmp_path / "cache" / "programs"


@pytest.mark.parametrize("damage", [lambda x: x[:-1], lambda x: b"", lambda x: x[:99] + b"?" + x[100:]])
def test_a_damaged_entry_is_not_read_and_is_written_again(damage, folder):
    _cache.write("a", NOISE)
    (folder / "a").write_bytes(damage((folder / "a").read_bytes()))
    assert _cache.read("a") is None
    _cache.write("a", NOISE)
    assert _cache.read("a") == NOISE


def test_an_entry_counts_only_under_its_own_key(folder):
    _cache.write("a", b"program")
    (folder / "a").rename(folder / "b")
    assert _cache.read("b") is None


@pytest.mark.parametrize("path", ["a", ".", ".."])
def test_what_others_could_have_written_is_not_read(path, folder):
    _cache.write("a", b"program")
    assert _cache.read("a") == b"program"
    (folder / path).chmod(0o777)
    assert _cache.read("a") is None


def test_the_entries_that_were_used_longest_ago_make_room(folder):
    for age, name in enumerate("ab"):
        _cache.write(name, NOISE)
        os.utime(folder / name, (age, age))
    _cache.read("a")
    _cache.write("c", NOISE)
    assert sorted(path.name for path in folder.iterdir()) == ["a", "c"]


def test_writers_readers_and_a_cleaner_do_not_disturb_each_other(folder):
    def work(number):
        _cache.write("a", NOISE)
        if number % 7 == 0:
            (folder / "a").unlink(missing_ok=True)
        return _cache.read("a")

    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(work, range(60))) - {None} == {NOISE}


def test_a_cache_that_cannot_be_used_only_costs_time(folder, monkeypatch):
    folder.parent.write_text("a file")
    _cache.write("a", b"program")
    assert _cache.read("a") is None
    monkeypatch.setenv("JFED_CACHE_MB", "1GB")
    with pytest.raises(ValueError, match="Give a number of megabytes"):
        _cache.limit()
