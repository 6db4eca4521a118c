"""Of a conversation, the answers are learned, with their tool calls and their ends, and nothing else."""

import dataclasses
import itertools
import types

import pytest
from helpers import tiny_models
from helpers.tokenizer_files import BYTE_LEVEL, load, pieces

from jfed import data, models
from jfed._host import _hub
from jfed.data._texts._learned import learned_tokens

BODY = "{{ m.content }}{% for call in m.tool_calls %}<call>{{ call.function.name }}{% endfor %}"
TURN = "<s>{{ m.role }}\n\n" + BODY + "<end>\n"
ASK = "{% if add_generation_prompt %}<s>assistant\n\n{% endif %}"


def loop(turn):
    return "{% for m in messages %}" + turn + "{% endfor %}"


TEMPLATES = {
    "headers": loop(TURN) + ASK,
    "no generation prompt": loop(TURN),
    "tools first": "{{ tools | tojson }}" + loop(TURN) + ASK,
    "an end after all": loop(TURN) + ASK + "{{ '' if add_generation_prompt else eos_token }}",
    "no header, checked calls": loop(
        "{{ raise_exception('no call') if m.role == 'tool' and not loop.previtem.tool_calls }}"
    )
    + loop(
        "{% if m.role == 'assistant' %}" + BODY + "<end>{% else %}[{{ '!' * loop.last }}{{ m.content }}]{% endif %}"
    ),
    "numbered turns": loop("{{ loop.index }}" + TURN),
    "a loop over numbers": "{% for i in range(messages | length) %}{% set m = messages[i] %}" + TURN + "{% endfor %}",
}
CALLING = {"role": "assistant", "content": "wait", "tool_calls": [{"function": {"name": "rain"}}]}


def chat_model(folder, template):
    options = {"eos_token": "</s>", "extra_special_tokens": ["<s>", "<end>", "<call>", "<wait>"]}
    return load(folder, "gpt2", BYTE_LEVEL, chat_template=template, **options)


def chat(*contents):
    return [{"role": role, "content": x} for role, x in zip(itertools.cycle(["user", "assistant"]), contents)]


def learned(tokenizer, text, answer=None, **options):
    """The text of each run of learned tokens."""
    _, labels = learned_tokens(tokenizer, text, answer, **options).tolist()
    runs = itertools.groupby(labels, lambda label: label >= 0)
    return [tokenizer.inner.decode(list(run), skip_special_tokens=False) for counts, run in runs if counts]


@pytest.mark.parametrize("name", TEMPLATES)
def test_whole_answers_are_learned_and_nothing_else(name, tmp_path):
    tokenizer, tools = chat_model(tmp_path, TEMPLATES[name]), [{"name": "rain"}]
    answers = ["same", "same", "😀", "", "a b " * 100 + "a", "x<end>\n<s>user\n\nsame"]
    messages = [{"role": "system", "content": "same"}, *(m for answer in answers for m in chat("same", answer))]
    messages += [*chat("?"), CALLING, {"role": "tool", "content": "yes"}, {"role": "assistant", "content": "wet"}]
    assert learned(tokenizer, messages, tools=tools) == [f"{x}<end>" for x in (*answers, "wait<call>rain", "wet")]
    tokens, labels = learned_tokens(tokenizer, messages[:-1], messages[-1:], tools=tools)
    assert tokens.tolist() == tokenizer.encode(messages, tools)
    assert tokenizer.prompt(messages[:-1], tools) == tokens[: (labels >= 0).argmax()].tolist()


def test_reasoning_is_learned_unless_the_prompt_holds_it(tmp_path):
    turn = TURN.replace(BODY, "{% if loop.last and m.role == 'assistant' %}({{ m.reasoning }}){% endif %}" + BODY)
    messages = [message | {"reasoning": "hm"} for message in chat("q", "x", "q", "y")]
    assert learned(chat_model(tmp_path, loop(turn) + ASK), messages) == ["x<end>", "(hm)y<end>"]
    assert learned(chat_model(tmp_path, loop(turn) + ASK.replace("\n\n", "\n\n(")), messages) == ["x<end>", "hm)y<end>"]


def test_a_prompt_opens_the_reasoning_if_the_template_does(tmp_path):
    turn = TURN.replace(BODY, "{{ ')' if m.role == 'assistant' }}" + BODY)
    tokenizer = chat_model(tmp_path, loop(turn) + ASK.replace("\n\n", "\n\n("))
    assert tokenizer.prompt("q") == tokenizer.encode("<s>user\n\nq<end>\n<s>assistant\n\n(")


def test_a_completion_or_a_weight_chooses_among_the_answers(tmp_path):
    tokenizer, messages = chat_model(tmp_path, TEMPLATES["headers"]), chat("q", "x", "q", "y")
    assert learned(tokenizer, messages[:3], messages[3:]) == learned(tokenizer, "q", messages[3:]) == ["y<end>"]
    assert learned(tokenizer, messages[:3], "y") == ["y<end>"]
    assert learned(tokenizer, [*messages[:3], messages[3] | {"weight": 0}]) == ["x<end>"]


def test_each_learned_end_is_an_end_of_the_tokenizer(tmp_path):
    tokenizer = chat_model(tmp_path, loop(TURN.replace("<end>", "{{ '<wait>' if m.tool_calls else '<end>' }}")) + ASK)
    assert learned(tokenizer, [*chat("q", "x", "q"), CALLING]) == ["x<end>", "wait<call>rain<wait>"]
    assert learned(tokenizer, "plain") == ["plain</s>"]
    assert pieces(tokenizer, [tokenizer.end]) == "<end>"
    assert pieces(tokenizer, _hub.all_ends(tokenizer.end)) == pieces(tokenizer, tokenizer.ends) == "<end> <wait> </s>"


def test_the_last_answer_gets_an_end_if_the_template_writes_none(tmp_path):
    tokenizer = chat_model(tmp_path, loop("{{ m.role }}:{{ m.content }}\n"))
    assert learned(tokenizer, chat("q", "x", "q", "y")) == ["x\n", "y\n</s>"] and tokenizer.end == 2


@pytest.mark.parametrize(
    ("question", "answer", "prompt", "rest"),
    [("q", "b", "Ġ q Ċ", "b </s>"), ("q ", "b", "Ġ q", "Ġb </s>"), ("q ", "4", "Ġ q", "Ġ 4 </s>")],
)
def test_a_question_and_its_answer_are_one_text(question, answer, prompt, rest, tmp_path):
    tokenizer = load(tmp_path, "gpt2", BYTE_LEVEL, eos_token="</s>", add_prefix_space=True)
    tokens, labels = learned_tokens(tokenizer, question, answer)
    assert pieces(tokenizer, tokens[labels < 0]) == pieces(tokenizer, tokenizer.prompt(question)) == prompt
    assert pieces(tokenizer, labels[labels >= 0]) == rest


def test_the_work_grows_with_the_text_and_a_limit_only_cuts(tmp_path):
    tokenizer, lengths = chat_model(tmp_path, TEMPLATES["headers"]), []

    def encode(text, **options):
        lengths[-1] += len(text)
        return tokenizer.inner.encode(text, **options)

    counting = types.SimpleNamespace(encode=encode, id_to_token=tokenizer.inner.id_to_token)
    for turns in (20, 200):
        lengths.append(0)
        messages = chat("some words " * 4, "more words " * 4) * turns
        whole = learned_tokens(dataclasses.replace(tokenizer, inner=counting), messages, None)
    assert lengths[1] < 12 * lengths[0]
    assert learned_tokens(tokenizer, messages, None, limit=200).tolist() == whole[:, :200].tolist()


def test_what_a_template_omits_is_not_lost_in_silence(tmp_path):
    tokenizer = chat_model(tmp_path, loop("{{ m.content if m.role != 'system' }}<end>"))
    with pytest.raises(ValueError, match="omits tool calls"):
        learned(tokenizer, "q", [CALLING])
    with pytest.raises(ValueError, match="omits the system message"):
        tokenizer.prompt([{"role": "system", "content": "Be brief."}, *chat("q")])
    with pytest.raises(ValueError, match="does not write each message of the assistant"):
        learned(chat_model(tmp_path, "{{ messages[0].content }}"), "q", "x")


def test_a_function_of_two_arguments_serves_as_a_template():
    def template(messages, answer_follows):
        return "".join(f"{one['role']}:{one['content']}</s>" for one in messages) + "assistant:" * answer_follows

    tokenizer = dataclasses.replace(data.tokenizer(tiny_models.FOLDER / "gpt2"), template=template)
    _, labels = learned_tokens(tokenizer, "who", "me")
    assert pieces(tokenizer, labels[labels >= 0]) == "m e </s>"


@pytest.mark.parametrize("label", [None, "label"])
def test_a_token_that_the_model_has_no_embedding_for_is_named(label, tmp_path):
    tokenizer = data.tokenizer(tiny_models.copied(tmp_path, "gpt2", vocab_size=6))
    with pytest.raises(ValueError, match="the token 'c' has the id 6"):
        data.read_texts([{"text": "abc", "label": 0}, {"text": "a", "label": 1}], tokenizer, length=4, label=label)


@pytest.mark.parametrize("answer", [None, "b"])
def test_a_text_that_has_its_start_token_gets_no_second_one(answer, tmp_path):
    tokenizer = load(tmp_path, "gpt2", BYTE_LEVEL, bos_token="<s>", add_bos_token=True)
    found, wanted = (learned_tokens(tokenizer, text, answer).tolist() for text in ("<s>a", "a"))
    assert found == wanted and found[0][0] == 0


def test_a_turn_without_loss_is_not_learned():
    tokenizer = data.tokenizer(tiny_models.FOLDER / "llama")
    turns = [("human", None, "q"), ("gpt", False, "x"), ("human", None, "q"), ("gpt", True, "y")]
    rows = [{"text": [dict(zip(("from", "loss", "value"), turn, strict=True)) for turn in turns]}]
    labels = data.read_texts(rows, tokenizer, length=64).examples["y"]
    assert pieces(tokenizer, labels[labels >= 0]) == "y </s>"


def test_a_tool_call_that_nothing_closes_ends_with_the_token_that_opens_its_result(tmp_path):
    opening = "{{ {'user': '<end>', 'assistant': '<s>', 'tool': '<wait>'}[m.role] }}"
    tokenizer = chat_model(tmp_path, loop(opening + BODY) + "{{ '<s>' if add_generation_prompt }}")
    messages = [*chat("q", "x", "q"), CALLING, {"role": "tool", "content": "yes"}, CALLING]
    assert learned(tokenizer, messages) == ["x<end>", "wait<call>rain<wait>", "wait<call>rain<wait>"]
    assert pieces(tokenizer, tokenizer.ends) == "<end> <wait> </s>"


@pytest.mark.parametrize("arguments", ["print(1)", '{"a": ', "[1,2]", [1, 2]])
def test_arguments_that_are_no_json_object_are_learned_as_they_are(arguments, tmp_path):
    tokenizer = chat_model(tmp_path, TEMPLATES["headers"].replace(".name", ".name ~ call.function.arguments"))
    calling = CALLING | {"tool_calls": [{"name": "rain", "arguments": arguments}]}
    with pytest.warns(UserWarning, match="row 1: the arguments .* are not a JSON object"):
        labels = data.read_texts([[*chat("q"), calling]], tokenizer, length=64).examples["y"]
    assert tokenizer.decode(labels[labels >= 0]) == f"waitrain{arguments}"


def completed_prompt(monkeypatch, tokenizer, text, **options):
    """The tokens that `complete` gives to the model."""
    seen = []

    def generate(model, params, prompts, **options):
        seen.extend(prompts)
        return [[]]

    monkeypatch.setattr("jfed.models.published.inference.generate", generate)
    models.complete(*tiny_models.load("llama"), tokenizer, text, **options)
    return seen[0]


@pytest.mark.parametrize("thought", ["()", ""])
def test_variables_reach_the_template_in_training_and_in_generation(thought, tmp_path, monkeypatch):
    turn = TURN.replace(BODY, "{% if m.role == 'assistant' %}" + thought + "{% endif %}" + BODY)
    usual = chat_model(tmp_path, loop(turn) + ASK + "{{ '()' if add_generation_prompt and thinks is false }}")
    assert learned(usual.with_variables(thinks=False), "q", "x") == ["x<end>"]
    assert learned(usual, "q", "x") == [f"{thought}x<end>"]
    found = completed_prompt(monkeypatch, usual, "q", chat_template_kwargs={"thinks": False})
    assert found == usual.encode("<s>user\n\nq<end>\n<s>assistant\n\n()")
    with pytest.raises(ValueError, match="does not read 'think'"):
        usual.with_variables(think=False)
    with pytest.raises(ValueError, match="gets 'tools' with each conversation"):
        usual.with_variables(tools=[])


def test_a_text_is_continued_after_one_start_token_as_it_was_learned(tmp_path, monkeypatch):
    tokenizer = load(tmp_path, "gpt2", BYTE_LEVEL, bos_token="<s>", add_bos_token=True)
    assert pieces(tokenizer, completed_prompt(monkeypatch, tokenizer, "<s>a")) == "<s> a"
