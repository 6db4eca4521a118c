"""The guides to CPUs, data, compression, decentralised training and meshes run, and do what their text says."""

import contextlib

import jax
import numpy as np
import optax
import pytest
import test_readme

from jfed import compress, data, gossip, models, parallel, run

pytestmark = pytest.mark.slow

DOCS = test_readme.HOUSE / "docs"


class Guide:
    """The variables that the code of a page leaves, and the folder in which it ran."""

    def __init__(self, page, folders):
        self.folder = folders.mktemp(page)
        with contextlib.chdir(self.folder):
            vars(self).update(test_readme.run(DOCS / f"{page}.md"))

    def trained(self, method, sampler, population):
        return run.scan_rounds(method, sampler, population, method.init(self.params), self.key, rounds=10)

    def accuracy_of(self, method, state):
        return run.evaluate(models.metrics(self.model), method.params(state), self.test)["accuracy"]


@pytest.fixture(scope="class")
def page(request, tmp_path_factory):
    return Guide(request.cls.PAGE, tmp_path_factory)


class TestCpu:
    PAGE = "cpu"

    def test_a_step_of_ones_own_runs_kernels_and_descends(self, page):
        assert "@jfed_jobs" in page.step.lower(page.params, page.x).as_text()
        before, after = (np.mean(page.net.apply(p, page.x) ** 2) for p in (page.params, page.step(page.params, page.x)))
        assert after < before

    def test_a_step_of_nnx_runs_kernels_and_descends(self, page):
        assert "@jfed_jobs" in page.nnx_step.lower(page.state, page.x).as_text()
        trained, _ = page.nnx.merge(page.graph, page.state)
        assert np.mean(trained(page.x) ** 2) < np.mean(page.conv(page.x) ** 2)


class TestData:
    PAGE = "data"

    def test_the_dirichlet_partition_has_label_and_quantity_skew(self, page):
        iid = data.by_owner(page.train, data.partition.iid(page.key, 10_000, num_clients=20))
        even = data.skew.skew(iid, num_classes=10)
        assert even.mean_distance < 0.2 and 1 < page.skew.mean_distance < 2
        assert even.gini == pytest.approx(0) and page.skew.gini > 0.2

    def test_feature_skew_depends_on_the_number_of_the_client(self, page):
        clean, noisy, rotated = (data.client(one, 5)["x"] for one in (page.population, page.noisy, page.rotated))
        assert np.var(noisy - clean) == pytest.approx((0.1 * 5 / 19) ** 2, rel=0.05)
        np.testing.assert_array_equal(rotated, np.rot90(clean, 5, axes=(1, 2)))

    def test_arrays_become_clients_with_test_examples_of_their_own(self, page):
        assert page.silos.size.tolist() == page.users.size.tolist() == [4, 2]
        assert page.local_train.size.tolist() == [3, 1] and page.local_test.size.tolist() == [1, 1]


class TestFiles:
    PAGE = "files"

    def test_a_table_is_imputed_and_one_hot_encoded_but_not_standardised(self, page):
        assert sorted(page.table.examples["x"].T.tolist()) == [[0, 1, 0], [0, 1, 1], [1, 0, 0], [60, 50, 40]]
        assert page.table.classes == ["ill", "well"] and page.hospitals.size.tolist() == [2, 1]


class TestEvaluation:
    PAGE = "evaluation"

    def test_the_metrics_of_scikit_learn_improve(self, page):
        assert page.result.final("fedavg") < page.result["fedavg"]["brier_score_loss"][0, 0]
        assert page.result.final("fedavg", metric="auc") > 0.7 and "cohen kappa" in page.result.table()


class TestSettings:
    PAGE = "settings"

    def test_the_method_learns_its_first_task_and_keeps_some_of_it(self, page):
        assert np.all(page.result.by_task("ours")[0, :, 0] > [0.7, 0.05])


class TestGraphs:
    PAGE = "graphs"

    def test_fedgta_and_a_flax_module_learn_the_communities(self, page):
        assert page.tested["accuracy"] > 0.75 and page.result["fedproto"]["accuracy"][0, -1] > 0.6

    def test_words_are_ids_and_an_empty_label_is_none(self, page):
        assert page.people.edges.tolist() == [[0, 1], [1, 2]] and page.people.y.tolist() == [0, 1, -1]


class TestOptimisation:
    PAGE = "optimisation"

    def test_the_method_converges_with_the_bits_of_top_2(self, page):
        assert page.result.final("ours") < 1e-10 and page.result.final("ours", metric="bits_up") == 500 * 144
        assert page.result.final("ours", metric="loss") == pytest.approx(page.problem.minimum)


class TestCompression:
    PAGE = "compression"

    def test_fedavg_learns_and_its_traffic_is_that_of_the_messages(self, page):
        assert page.accuracy_of(page.method, page.state) > 0.5
        assert page.totals.up.sum() == 100 * compress.nbytes(page.message) < page.totals.down.sum() / 20
        assert len(compress.lossless.encode(page.message)) < compress.nbytes(page.message)

    def test_error_feedback_takes_only_contractive_compressors(self, page):
        def trace(compressor):
            uplink = compress.error_feedback(compressor)
            jax.eval_shape(lambda x: uplink.update(x, uplink.init(x), key=page.key, round=0), page.params)

        for compressor in (compress.top_k(0.1), compress.ternary(0.1), compress.scaled_sign(), compress.power_sgd(2)):
            trace(compressor)
        trace(compress.random_k(0.1, scale="none"))
        trace(compress.quantize(2, rounding="nearest"))
        for compressor in (compress.random_k(0.1), compress.quantize(4), compress.qsgd(7)):
            with pytest.raises(ValueError, match="not a contraction"):
                trace(compressor)

    def test_a_loop_with_error_feedback_descends_as_one_without_compression(self, page):
        np.testing.assert_allclose(page.w, 1 - 0.8**20, atol=1e-3)

    def test_ef21_learns(self, page):
        state, _ = page.trained(page.ef21, page.sampler, page.population)
        assert page.accuracy_of(page.ef21, state) > 0.5

    def test_the_downlink_sends_the_whole_model_first_and_less_later(self, page):
        _, history = page.trained(page.bidirectional, page.sampler, page.population)
        share = np.asarray(history["traffic"].down) / compress.nbytes(page.params)
        assert share[0].min() == share.max() == 1 and share[-1].mean() < 0.5

    def test_the_comparison_counts_the_bytes_of_all_clients(self, page):
        assert page.result["top-k"]["bytes_up"][0, -1] == 40 * compress.nbytes(page.message)
        assert (page.folder / "bytes.pdf").exists()

    @pytest.mark.parametrize("name", ["ring", "feedback"])
    def test_workers_learn_from_compressed_gradients(self, page, name):
        _, history = page.trained(getattr(page, name), parallel.batches(128, key=page.key), page.population)
        assert history["loss"][-1] < 0.9 * history["loss"][0]


class TestDecentralised:
    PAGE = "decentralised"

    def test_peers_learn_and_send_their_model_to_two_neighbours(self, page):
        assert page.accuracy.lowest > 0.6
        np.testing.assert_array_equal(page.history["traffic"].up, np.full((10, 8), 2 * compress.nbytes(page.params)))

    def test_dpsgd_learns_from_one_batch_a_round(self, page):
        _, history = page.trained(page.dpsgd, page.one_step, page.peers)
        assert (history["steps"] == 8).all() and history["loss"][-1] < history["loss"][0]

    def test_choco_learns_with_a_fraction_of_the_bytes(self, page):
        assert page.accuracy_of(page.choco, page.choco_state) > page.accuracy.averaged - 0.05
        assert (page.choco_history["traffic"].up < page.history["traffic"].up / 7).all()
        assert gossip.choco_step_size(page.ring, quality=0.1) < 0.001

    def test_choco_with_exact_messages_is_the_baseline(self, page):
        exact = gossip.choco(page.work, page.ring, compressor=optax.identity(), step_size=1.0)
        _, history = page.trained(exact, page.everyone, page.peers)
        for name in ("loss", "consensus"):
            np.testing.assert_allclose(history[name], page.history[name], rtol=1e-3)

    def test_the_comparison_counts_the_bytes_of_all_peers(self, page):
        assert page.result["CHOCO, top 10 %"]["bytes_up"][0, -1] == page.choco_history["traffic"].up[:4].sum()
        assert (page.folder / "gossip.pdf").exists()

    def test_lost_messages_are_sent_but_not_received(self, page):
        traffic = page.lossy_history["traffic"]
        np.testing.assert_array_equal(traffic.up, page.history["traffic"].up)
        assert 0.8 < traffic.down.sum() / traffic.up.sum() < 1

    def test_the_consensus_distance_is_a_curve(self, page):
        curve = page.tracked["adapt_then_combine"]["consensus_distance"]
        assert curve.shape == (1, 4) and (curve > 0).all() and (page.folder / "consensus.pdf").exists()

    def test_a_comparison_takes_a_function_and_a_lossy_network(self, page, tmp_path):
        def mine(work, topology):
            return gossip.choco(work, topology, compressor=compress.quantize(4, rounding="nearest"), step_size=0.5)

        options = {"sampler": page.lossy, "rounds": 2, "seeds": 1, "out": tmp_path}
        result = run.compare([mine], page.model, page.peers, page.test, **options)
        assert result["mine"]["bytes_down"][0, -1] < result["mine"]["bytes_up"][0, -1]


class TestMesh:
    PAGE = "mesh"

    def test_three_axes_train_the_same_model_as_data_parallelism(self, page):
        state = page.replicated.init(page.net.init(page.key))
        _, history = run.scan_rounds(page.replicated, page.batches, page.text, state, page.key, rounds=10)
        np.testing.assert_allclose(history["loss"], page.history["loss"], rtol=1e-3)
        assert history["loss"][-1] < history["loss"][0]

    @pytest.mark.parametrize(
        "name", "zero fsdp pipeline by_hand megatron whole_embedding tensor sequence experts".split()
    )
    def test_model_and_batch_fit_the_other_meshes(self, page, name):
        """Only traced, since each takes long to compile; tests/parallel compares their values."""
        layered = {"tensor": page.split_activations, "sequence": page.zigzag, "experts": page.moe}
        method, model = getattr(page, name), layered.get(name, page.net)
        params = jax.eval_shape(model.init, page.key)
        _, metrics = jax.eval_shape(lambda params: method.round(method.init(params), page.batch, page.key), params)
        assert metrics["loss"].shape == ()

    def test_data_parallel_workers_send_the_bytes_of_one_all_reduce(self, page):
        np.testing.assert_allclose(page.sent, 2 * 3 / 4 * compress.nbytes(page.net.init(page.key)), rtol=0.01)
