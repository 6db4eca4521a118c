"""A server and eight nodes with TLS and a secure sum of four bits, which die by a plan; for `test_secure_kills.py`."""

import os
import pickle
import signal

import linear
import numpy as np

from jfed import compress, deploy, experiment, privacy, report
from jfed.deploy._secure_sum import SecureSum

AUTHKEY = b"a key of the tests"


def note(name, *values):
    with open(folder / f"{name}.pickle", "ab") as file:
        pickle.dump(values, file)


def die_if_planned(request):
    """Each death happens once."""
    grave = folder / f"{role} died in {request.round}"
    if role in deaths.get((request.round, linear.phase_of(request)), ()) and not grave.exists():
        grave.touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Mortal(deploy.Node):
    """Writes down its codes before they are masked, with the public key that names their round."""

    def answer(self, request):
        die_if_planned(request)
        reply = super().answer(request)
        if linear.phase_of(request) == "train":
            note(role, reply[1].tobytes(), self.codes)
        return reply

    def _computed(self, *given):
        sent, memory = super()._computed(*given)
        self.codes = sent[1:]
        return sent, memory


class Patient(linear.Watched):
    """Begins each round with all nodes."""

    def exchange(self, requests, timeout):
        request, *_ = requests.values()
        die_if_planned(request)
        if linear.phase_of(request) == "train":
            self.reset()
            self.nodes.wait_for(8, 600)
        return super().exchange(requests, timeout)


def serve():
    collect = SecureSum.collect

    def noted(self, ask, requests, ids):
        counted, results = collect(self, ask, requests, ids)
        note("server", requests[0].round, counted, results[2:], watched.answers, self._layout)
        return counted, results

    SecureSum.collect = noted
    with deploy.listen(address, authkey=AUTHKEY, nodes=8, tls=tls) as nodes:
        watched, sizes = Patient(nodes), deploy.population(nodes, linear.ROWS[0])
        given = make(client_map=deploy.over(watched)), sampler, sizes, linear.PARAMS, linear.KEY
        for name in runs:
            opened = report.open_run(folder / name, {}, resume=True)
            *_, (_, model) = experiment.record(opened, *given, rounds=rounds)
            np.save(folder / f"{name}.npy", model)


if __name__ == "__main__":
    role, folder, address, tls, rounds, runs, deaths, budget = arguments  # noqa: F821 - as `runpy` is given them
    os.dup2(os.open(folder / f"{role}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
    summed_as, sampler = privacy.secure_aggregation(fewest=6), linear.SAMPLER
    if budget:
        private = privacy.mechanism(budget, linear.WORK, linear.SIZES, rounds=rounds, secure=summed_as)
        summed_as, sampler = private.summed_as, private.sampler
    make = linear.fedavg(uplink=compress.quantize(4), summed_as=summed_as)
    if role == "server":
        serve()
    else:
        of_runs = {"budget": rounds * len(runs)} if budget else {}
        node = Mortal(make, linear.PARAMS, linear.ROWS[role], client=role, fewest=6, **of_runs)
        deploy.run_node(node, address, authkey=AUTHKEY, tls=tls[0], memory=folder / f"{role}.memory")
