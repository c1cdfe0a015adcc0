"""What `sbatch` makes of the server's answer to whether a job could ever run."""

from __future__ import annotations

import pytest

from tests.support.fake_api import Response


def fits(*nodes):
    return Response({"feasibility": [{"job": "", "nodes": list(nodes), "never": None}]})


def lacks(*names, reason="NoFit"):
    never = {"reason": reason, "message": "it is too large", "lacks": list(names)}
    return Response({"feasibility": [{"job": "", "nodes": [], "never": never}]})


@pytest.fixture
def sbatch(api, rmctl):
    """Takes the options and the server's answers. Returns the result, and the entry of each request."""

    def run(text, *answers, **status):
        nodes = [
            {
                "metadata": {"name": f"n{number}"},
                "spec": {"pool": "default"},
                "status": {"capacity": {"memory": {"cap": 100 * number}}, "gpus": [{"model": "Ax40"}], **status},
            }
            for number in range(1, 9)
        ]
        api.on("GET pools", Response({"items": [{"metadata": {"name": "default"}, "spec": {}}]}))
        api.on("GET nodes", Response({"items": nodes}))
        api.on("POST plan", *answers)
        api.on("POST batch", Response({"items": [{"name": "job-7"}]}))
        result = rmctl("sbatch", *text.split(), "--wrap", "true")
        return result, [each.body["documents"][0]["spec"]["jobs"][0] for each in api.requests if each.method == "POST"]

    return run


def test_tasks_take_the_fewest_nodes_and_only_that_layout_draws_warnings(sbatch):
    result, entries = sbatch("-n20 --mem-per-cpu=10M -G3", lacks("memoryMiB"), lacks("memoryMiB"), fits("n1"))
    sizes = [(entry.get("count"), entry["requirements"]["requiredMemoryMiB"]) for entry in entries]
    assert sizes == [(None, 200), (2, 100), (3, 70), (3, 70)]
    assert (
        result.err == "sbatch: warning: --ntasks=20: spread over 3 nodes, because no single node can hold the tasks\n"
    )


@pytest.mark.parametrize("text", ["-n8 --mem=1T", "-n8 -N1", "-n8 -a1-2", "-n8 -wn1", "-n8 --ntasks-per-node=8", "-c8"])
def test_nothing_is_spread_if_the_layout_is_fixed_or_more_nodes_cannot_help(sbatch, text):
    result, entries = sbatch(text, lacks("memoryMiB"))
    assert (result.code, len(entries)) == (1, 1)


def test_all_memory_is_that_of_the_smallest_suitable_node(sbatch):
    _, entries = sbatch("--mem=0 --gres=gpu:ax40:1", fits("n3", "n5"))
    assert entries[-1]["requirements"]["requiredMemoryMiB"] == 300
    assert entries[-1]["requirements"]["devices"][0]["selector"] == "gpuModel in (Ax40, AX40)"


@pytest.mark.parametrize(
    ("text", "answer", "advice"),
    [
        ("", lacks("driver"), "rmctl login"),
        ("-c4", lacks("memoryMiB"), "request less with --mem"),
        ("-c4 --gres=gpu:2", lacks("gpu", reason="ProjectLimit"), "error: --gres=gpu:2: the job can never run"),
    ],
)
def test_a_refusal_says_what_to_change(sbatch, text, answer, advice):
    assert advice in sbatch(text, answer)[0].err


@pytest.mark.parametrize(("nodes", "subject"), [(["n1"], "n1 is"), (["n1", "n2"], "n1, n2 are")])
def test_a_warning_names_the_cordoned_nodes(sbatch, nodes, subject):
    result, _ = sbatch("", fits(*nodes), noSchedule=["cordoned"])
    assert f"because {subject} not accepting jobs" in result.err
