"""Joins the processes that Slurm, MPI, Kubernetes or a TPU pod has started into one JAX program.

    import jfed
    jfed.cluster.join()  # before anything makes an array

`jfed.mesh.make()` then spans the devices of all processes, and `run.compare` deals its runs to them. The `jfed` command
and its experiments join by themselves under `srun` and `mpirun`, and elsewhere with `--join-cluster`.

Tasks of the command stay separate if their options differ, if they have `--job` or `--seed`, or if not all start within
a minute. `JFED_CLUSTER=0` keeps them separate without that wait, and `--join-cluster` waits five minutes and then
fails. The tasks of a node share out the GPUs in `CUDA_VISIBLE_DEVICES`. On one node the coordinator listens on
127.0.0.1. Between nodes it has no password, so it needs a network that you trust.

A Kubernetes Job needs `pip install "jax[k8s]"`, a service account that may read pods and jobs, and a headless Service
named as the `subdomain` of its pods.

If a process is lost, the next all-reduce fails within a fraction of a second. While processes wait without computing,
JAX notices the loss by missed heartbeats after a hundred seconds. A script may call `jax.distributed.initialize` in
place of `join`, for example to shorten that time by `heartbeat_timeout_seconds`. JAX then gives each Slurm task one GPU
unless you pass `local_device_ids`, and its coordinator listens on all interfaces.
"""

import contextlib
import os
import re
import signal
import socket
import sys
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax

from jfed import messages
from jfed._distributed import _processes, _roll_call, _sigterm
from jfed._host import _machine
from jfed._jax import compatibility

_PORTS = range(61440, 65536)  # above those that Linux gives to outgoing connections
_LOCAL = "127.0.0.1"
_BY_HAND = (
    "Set JAX_COORDINATOR_ADDRESS=HOST:PORT, JFED_PROCESSES (the number of processes) and JFED_PROCESS (the index, from "
    "0) in each process"
)


class _Tasks(NamedTuple):
    """What a launcher tells each of its processes."""

    launcher: str
    size: int
    rank: int
    job: str = ""  # differs between programs that run at the same time
    first_host: str | None = None


class _Seat(NamedTuple):
    """Where a process runs."""

    host: str
    cores: list[int]
    gpus: str | None  # those that it sees, if the launcher restricts them


def join(*, required: bool = False) -> int:
    """Joins the other processes of a cluster, if there are any, and returns the number of all.

    It finds the tasks of `srun` and `mpirun`, and processes that have the variables `JAX_COORDINATOR_ADDRESS`,
    `JFED_PROCESSES` and `JFED_PROCESS`. The tasks of a node share out its GPUs, cores and memory. A process stays alone
    if it is the only task, as in a job of a Slurm array, or if `JFED_CLUSTER=0`. A second call does nothing.

    With `required=True` JAX also looks for a TPU pod and a Kubernetes Job, and finding no cluster is an error.

    >>> join()
    1
    """
    if jax.distributed.is_initialized():
        return _processes.joined()
    tasks = _tasks()
    if os.environ.get("JFED_CLUSTER") == "0" or (not required if tasks is None else tasks.size == 1):
        return 1
    if compatibility.has_started():
        raise ValueError(
            "cluster.join: JAX has started already, so this process can no longer join a cluster. Call cluster.join() "
            "at the top of your program, before anything makes a JAX array."
        )
    _settle(_connected(tasks))
    return _processes.joined()


def _join_unasked(reason_against: str | None) -> None:
    """Joins the tasks of a launcher unless they seem meant to run separately, and says which it does."""
    tasks = _tasks()
    if tasks is None or tasks.size == 1 or jax.distributed.is_initialized() or os.environ.get("JFED_CLUSTER") == "0":
        return

    def say(text: str) -> None:
        if tasks.rank == 0:
            messages.note(f"the {tasks.size} tasks of {tasks.launcher} {text}")

    if compatibility.has_started():
        say(
            "run separately, since JAX has already started. To join them into one cluster, call jfed.cluster.join() "
            "before anything makes an array"
        )
    elif reason_against:
        say(f"run separately by default, since {reason_against}. The option --join-cluster joins them into one cluster")
    elif tasks.launcher == "JFED_PROCESSES":
        join()
    elif (address := _address(tasks)) is None:
        say(
            "run separately by default, since the launcher does not give the address of the first node. The option "
            "--join-cluster joins them into one cluster, using mpi4py"
        )
    else:
        say(
            f"wait up to {_roll_call.PATIENCE:.0f} s for each other to form one cluster. Set JFED_CLUSTER=0 to run "
            "them separately"
        )
        if _roll_call.all_agree(address, [tasks.job, os.getcwd(), *sys.argv], rank=tasks.rank, size=tasks.size):
            join()
            return
        os.environ["JFED_CLUSTER"] = "0"  # so that child processes do not wait again
        reason = f"not all tasks connected to {address} with the same options and working folder"
        messages.note(f"task {tasks.rank} runs alone, since {reason}. The option --join-cluster joins them anyway")


def _tasks() -> _Tasks | None:
    """Reads the launcher's variables. MPI comes before Slurm, since `mpirun` starts its daemons by `srun`."""
    env = os.environ
    if "JFED_PROCESSES" in env:
        return _Tasks("JFED_PROCESSES", _number("JFED_PROCESSES"), _number("JFED_PROCESS"))
    if "OMPI_COMM_WORLD_SIZE" in env:
        size, rank = _number("OMPI_COMM_WORLD_SIZE"), _number("OMPI_COMM_WORLD_RANK")
        daemon = env.get("OMPI_MCA_orte_hnp_uri")  # which Open MPI 5 no longer names
        job, is_local = daemon or env.get("PMIX_NAMESPACE", ""), env.get("OMPI_COMM_WORLD_LOCAL_SIZE") == str(size)
        named = re.search(r"tcp://([^,:]+)", daemon or "")  # such as "7.0;tcp://10.0.0.1,10.1.0.1:3491"
        host = None if named is None else named[1]
        return _Tasks("mpirun", size, rank, job, _LOCAL if is_local else host)
    if "MPI_LOCALNRANKS" in env and "PMI_SIZE" in env:  # MPICH and Intel MPI, whose proxy is the parent of all
        host = _LOCAL if env["MPI_LOCALNRANKS"] == env["PMI_SIZE"] else None
        return _Tasks("mpirun", _number("PMI_SIZE"), _number("PMI_RANK"), str(os.getppid()) if host else "", host)
    # A batch script and a shell of `srun --pty` also have SLURM_NTASKS, but run alone.
    if "SLURM_STEP_NODELIST" in env and not ("SLURM_PTY_PORT" in env and _has_terminal()):
        size = _number("SLURM_STEP_NUM_TASKS" if "SLURM_STEP_NUM_TASKS" in env else "SLURM_NTASKS")
        job = f"{env.get('SLURM_JOB_ID')}.{env.get('SLURM_STEP_ID')}"
        return _Tasks("srun", size, _number("SLURM_PROCID"), job, _first_node(env["SLURM_STEP_NODELIST"]))
    return None


def _first_node(nodes: str) -> str:
    """The address of the first node in a list of Slurm, such as "gpu01" for "gpu[01-04,07],big"."""
    if not {",", "["} & set(nodes):
        return _LOCAL
    return re.sub(r"\[(\d+)[^]]*\]", r"\1", nodes).partition(",")[0]


def _has_terminal() -> bool:
    """False for the tasks that are started from such a shell, which inherit its variables."""
    with contextlib.suppress(OSError), open("/dev/tty", "rb"):
        return True
    return False


def _number(variable: str) -> int:
    value = os.environ.get(variable, "")
    if not value.isdecimal():
        raise ValueError(
            f"cluster.join: the environment variable {variable}={value!r} is not a whole number. {_BY_HAND}."
        )
    return int(value)


def _address(tasks: _Tasks) -> str | None:
    """Where the first task listens, if the user or the launcher says so."""
    port = os.environ.get("JAX_COORDINATOR_PORT") or _PORTS[zlib.crc32(tasks.job.encode()) % len(_PORTS)]
    return os.environ.get("JAX_COORDINATOR_ADDRESS") or (tasks.first_host and f"{tasks.first_host}:{port}")


def _arguments(tasks: _Tasks | None) -> dict[str, Any]:
    """Those of `jax.distributed.initialize`; without `local_device_ids` it would leave each task a single GPU."""
    found: dict[str, Any] = {} if "JAX_LOCAL_DEVICE_IDS" in os.environ else {"local_device_ids": []}
    if tasks is None:
        return found
    found |= {"num_processes": tasks.size, "process_id": tasks.rank}
    address = _address(tasks)
    if address is None:
        return found | {"cluster_detection_method": "mpi4py" if tasks.launcher == "mpirun" else "deactivate"}
    if address.startswith(("127.0.0.1:", "localhost:")):  # by default it listens to the whole network
        found["coordinator_bind_address"] = address
    return found | {"coordinator_address": address, "cluster_detection_method": "deactivate"}


def _connected(tasks: _Tasks | None) -> list[_Seat]:
    """Connects the processes, and returns the seat of each."""
    handler = signal.getsignal(signal.SIGTERM)
    try:
        arguments = _arguments(tasks)
        if arguments.get("process_id") == 0 and (address := arguments.get("coordinator_bind_address")):
            # JAX may crash if the port is taken.
            socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))).close()
        jax.distributed.initialize(**arguments)
    except (ValueError, ImportError) as error:
        packages = 'MPI may need `pip install mpi4py`, and Kubernetes `pip install "jax[k8s]"`'
        raise ValueError(f"cluster.join: no cluster was found ({error}). {_BY_HAND}. {packages}.") from error
    except (OSError, jax.errors.JaxRuntimeError) as error:
        raise ConnectionError(
            f"cluster.join: the processes could not connect ({str(error).splitlines()[0]}). If the port is in use, set "
            "a free one in JAX_COORDINATOR_PORT, or in JAX_COORDINATOR_ADDRESS if you have set that variable."
        ) from error
    if handler is not None and _sigterm.may_handle():
        signal.signal(signal.SIGTERM, handler)  # JAX has put its own, with which the process would go on
    os.environ["JFED_CLUSTER"] = "0"  # for child processes, which inherit the launcher's variables
    cores = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else range(_machine.usable_cores())
    gpus = os.environ.get("CUDA_VISIBLE_DEVICES", os.environ.get("ROCR_VISIBLE_DEVICES"))
    seat = _Seat(socket.gethostname(), sorted(cores), gpus)
    return [_Seat(*one) for one in _processes.exchanged("seats", seat)]


def _settle(seats: Sequence[_Seat]) -> None:
    """Gives this process its share of the cores, the memory and the GPUs of its node."""

    def share(seat: _Seat) -> int:
        return len(seat.cores) // sum((other.host, other.cores) == (seat.host, seat.cores) for other in seats)

    _processes.set_cores(min(map(share, seats)))  # equal in all, since each core may become a device of a mesh
    _processes.set_neighbours(
        sum(seat.host == seats[compatibility.distributed_state().process_id].host for seat in seats)
    )
    os.environ.setdefault("NPROC", str(max(_processes.cores(), _machine.FEWEST_THREADS)))  # the threads of XLA
    _machine.avoid_hanging_cache()
    if own := _own_gpus(seats, compatibility.distributed_state().process_id):
        for platform in ("cuda", "rocm"):
            jax.config.update(f"jax_{platform}_visible_devices", ",".join(map(str, own)))


def _own_gpus(seats: Sequence[_Seat], me: int) -> range | None:
    """The GPUs of a process among those that it sees; None if it takes them all."""
    seat = seats[me]
    neighbours = [i for i, other in enumerate(seats) if (other.host, other.gpus) == (seat.host, seat.gpus)]
    # With --gpus-per-task each task sees only its own GPUs, under the same numbers. Slurm 23.11 renamed the variable.
    has_own = "SLURM_GPUS_PER_TASK" in os.environ or re.search(
        r"\bgres[/:]gpu\b", os.environ.get("SLURM_TRES_PER_TASK", "")
    )
    if len(neighbours) == 1 or has_own or "JAX_LOCAL_DEVICE_IDS" in os.environ:
        return None
    each = 1 if seat.gpus is None else len(seat.gpus.split(",")) // len(neighbours)
    place = neighbours.index(me)
    return range(place * each, (place + 1) * each) or None  # with fewer GPUs than tasks, each is bound to its own
